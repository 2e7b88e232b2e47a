"""A FastAPI route that submits a job."""

from fastapi import FastAPI

from tremula import Effect, JobContext, job, open_asyncio_client, publish

app = FastAPI()
client = open_asyncio_client()


@job("mail")
def welcome(job: JobContext, address: str) -> list[Effect]:
    return [publish("users.welcomed", address)]


@app.post("/users")
async def sign_up(address: str) -> None:
    await client.submit(welcome, address)
