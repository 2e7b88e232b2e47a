"""The hook and the job that serve the probes, on the nodes or in workers."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from simulation.node.hook_worker import HookWorker
from tremula import Effect, HookContext, effects
from tremula.client import TrioClient
from tremula.client.api.jobs.work import worker as job_worker
from tremula.runtime.api.decorators import hook, job
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Outcome, Succeeded
from tremula.runtime.loading.registry import Registry
from tremula.runtime.runner.protocol import AttemptRequest

NAME: Final = "probes"  # of the handler and of the queue
HOOK: Final[dict[str, Any]] = {"name": NAME, "pattern": "probes.>", "start": "earliest"}
WORK_S: Final = 0.05
TIMER_S: Final = 2


async def handle_probe(context: HookContext) -> Effect:
    return await serve(context.topic, str(context.key))


def register(
    registry: Registry,
    function: Callable[[HookContext], Awaitable[Effect | None]] = handle_probe,
    **options: Any,
) -> None:
    """Run the application on a node. `function` and `options` are those of its hook."""

    async def handle(context: HookContext) -> Effect | None:
        return await function(context)

    async def run_job(context: HookContext) -> Effect:
        return await serve(context.topic, context.content())

    registry.add(hook(**HOOK, **options)(handle))
    registry.add(job(NAME, "probe", name="probe_jobs")(run_job))


async def work(client: TrioClient, name: str) -> None:
    """Run the application in a worker, until cancelled."""

    async def handle(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Succeeded((await serve(delivery.topic, delivery.order_key),))

    @job(NAME, "probe")
    async def run_job(context: HookContext) -> Effect:
        return await serve(context.topic, context.content())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(HookWorker([HOOK], handle, name=name).serve, client)
        await job_worker.work(client, NAME, [run_job], trio.Event(), {"concurrency": 4})


async def serve(topic: str, key: str) -> Effect:
    """Work briefly. A call then sets a timer, and any other probe gets its receipt."""
    await trio.sleep(WORK_S)
    if topic == "probes.call":
        return effects.publish_later("probes.timer", b"", key=key, delay=f"{TIMER_S}s", name=NAME)
    _, client_number, _ = key.split("/")
    return effects.publish(f"receipts.{client_number}", b"", key=key)
