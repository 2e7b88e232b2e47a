"""procrastinate on PostgreSQL."""

import asyncio

import program
from procrastinate import App, PsycopgConnector, SyncPsycopgConnector

CONCURRENCY = 10
"""Concurrent jobs per worker process. The pool has a connection for each."""

app = App(connector=PsycopgConnector())


@app.task(name="no_op")
async def no_op(payload: str) -> None:
    program.no_op(payload)


def work(socket: str) -> None:
    connections = CONCURRENCY + 2
    connector = PsycopgConnector(
        conninfo=_address(socket), min_size=connections, max_size=connections
    )

    async def run() -> None:
        with app.replace_connector(connector) as connected:
            async with connected.open_async():
                await connected.run_worker_async(concurrency=CONCURRENCY, delete_jobs="successful")

    asyncio.run(run())


def submit(socket: str) -> None:
    """Submit each batch of jobs in one statement."""
    connector = SyncPsycopgConnector(conninfo=_address(socket))
    with app.replace_connector(connector) as connected, connected.open():
        if not connected.check_connection():  # there is no table yet
            connected.schema_manager.apply_schema()

        def defer(count: int) -> None:
            if count == 1:
                no_op.defer(payload=program.PAYLOAD)
                return
            for size in program.batches(count):
                no_op.batch_defer(*[{"payload": program.PAYLOAD}] * size)

        def unfinished() -> int:
            row = connector.execute_query_one(
                "SELECT count(*) AS jobs FROM procrastinate_jobs WHERE status IN ('todo', 'doing')"
            )
            return int(row["jobs"])

        program.serve_commands(defer, unfinished)


def _address(socket: str) -> str:
    return f"host={socket} user=bench dbname=postgres"
