"""A worker for workflows whose children, signals and followers are in TypeScript."""

from tremula import JobContext, Run, current_step, job, open_client, workflow


@workflow("orders")
async def ship(run: Run, parcels: list) -> list:
    labels = await run.map("labels", "labels/print", parcels)
    approval = await run.wait_for_signal("approve")
    return [run.id, approval.content(), *labels]


def say() -> None:
    step = current_step()
    print(step.name, step.attempt, file=step.output)
    step.output.write([step.attempt])
    if step.attempt == 1:
        raise ValueError("a planned failure")


@workflow("orders")
async def announce(run: Run) -> None:
    await run.step("before", say, backoff=["0s"])
    run.set_status("waiting")
    await run.wait_for_signal("go")
    await run.step("after", say, backoff=["0s"])


@job("orders")
def shorten_retention(job: JobContext) -> None:
    job.client.request("retention.set", ["hooks.job.output", 1_000])


if __name__ == "__main__":
    with open_client() as client:
        client.work("orders", [ship, announce, shorten_retention])
