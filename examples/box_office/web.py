"""The HTTP API of the box office. It keeps no state, so any number of copies can run."""

from typing import Annotated

from fastapi import FastAPI, Header, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from seats import Ticket, pay, reserve

from tremula import Decline, open_asyncio_client

app = FastAPI()
client = open_asyncio_client()
Seat = Annotated[str, Path(pattern=r"^[A-Z]-[1-9][0-9]?$")]


@app.exception_handler(Decline)
async def report_refusal(request: Request, refusal: Decline) -> JSONResponse:
    return JSONResponse({"detail": refusal.reason}, status_code=409)


@app.post("/seats/{seat}/hold", status_code=204)
async def post_hold(seat: Seat, guest: str) -> None:
    await client.call(reserve, guest, key=seat)


@app.post("/seats/{seat}/ticket")
async def post_ticket(
    seat: Seat, guest: str, idempotency_key: Annotated[str | None, Header()] = None
) -> Ticket:
    return await client.call(pay, guest, key=seat, idempotency_key=idempotency_key)


@app.get("/seats/{seat}/ticket")
async def get_ticket(seat: Seat) -> Ticket:
    ticket = await client.get(f"tickets/{seat}", Ticket)
    if ticket is None:
        raise HTTPException(404, "the seat is not sold")
    return ticket


@app.get("/rows/{row}/interest")
async def get_interest(row: str) -> int:
    """Return the number of recent holds. The count starts over after an hour."""
    return await client.get(f"interest/{row}", int) or 0
