"""The web server. It starts runs and creates tickets; the tokens do not pass through it.

Any user with the random id of a conversation may follow it, and decide its approvals. A real
application checks its own session in each route.
"""

from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

from fastapi import Body, FastAPI, HTTPException
from fastapi.responses import FileResponse

from tremula import AsyncioJobHandle, Rejected, open_asyncio_client

FOLDER = Path(__file__).parent
WORKFLOW = "support/answer"
app = FastAPI()
client = open_asyncio_client()


@app.get("/")
async def get_page() -> FileResponse:
    return FileResponse(FOLDER / "index.html")


@app.get("/browser.js")
async def get_module() -> FileResponse:
    return FileResponse(FOLDER / "node_modules/tremula-client/dist/esm/browser.js")


@app.put("/conversations/{conversation}", status_code=204)
async def put_question(
    conversation: UUID, question: Annotated[str, Body(max_length=4_000)]
) -> None:
    """The page chooses the id, so a repeated request starts no second run."""
    await client.start_workflow(WORKFLOW, question, id=str(conversation))


@app.post("/conversations/{conversation}/ticket")
async def post_ticket(conversation: UUID) -> Any:
    return await (await find_run(conversation)).create_ticket()


@app.post("/conversations/{conversation}/decisions/{number}", status_code=204)
async def post_decision(conversation: UUID, number: int, approved: Annotated[bool, Body()]) -> None:
    await (await find_run(conversation)).signal(f"approval-{number}", approved)


async def find_run(conversation: UUID) -> AsyncioJobHandle[Any]:
    try:
        return await client.find_run(WORKFLOW, str(conversation))
    except Rejected as refusal:
        if refusal.code not in ("unknown_job", "unknown_queue"):
            raise
        raise HTTPException(404, "there is no such conversation") from refusal
