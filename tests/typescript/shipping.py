"""A worker for a workflow whose children and signal come from TypeScript."""

from tremula import Run, open_client, workflow


@workflow("orders")
async def ship(run: Run, parcels: list) -> list:
    labels = await run.map("labels", "labels/print", parcels)
    approval = await run.wait_for_signal("approve")
    return [run.id, approval.content(), *labels]


if __name__ == "__main__":
    with open_client() as client:
        client.work("orders", {"ship": ship})
