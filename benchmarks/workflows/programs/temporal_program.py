"""Temporal. Steps are activities, because local activities are not recorded one by one."""

import asyncio
import sys
import uuid
from datetime import timedelta

from commands import serve
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker


@activity.defn
async def empty() -> int:
    return 1


@workflow.defn
class Steps:
    @workflow.run
    async def run(self, count: int) -> int:
        done, timeout = 0, timedelta(minutes=1)
        for _ in range(count):
            done += await workflow.execute_activity(empty, start_to_close_timeout=timeout)
        return done


async def main() -> None:
    client, loop = await Client.connect(sys.argv[1]), asyncio.get_running_loop()

    def run(steps: int) -> object:
        call = client.execute_workflow(
            Steps.run, steps, id=uuid.uuid4().hex, task_queue="bench", request_eager_start=True
        )
        return asyncio.run_coroutine_threadsafe(call, loop).result()

    async with Worker(
        client,
        task_queue="bench",
        workflows=[Steps],
        activities=[empty],
        workflow_runner=UnsandboxedWorkflowRunner(),
    ):
        await asyncio.to_thread(serve, run)


asyncio.run(main())
