"""Run generated programs concurrently on an empty node, and print their problems as JSON.

    python -m tests.tremula.workflows.programs ENDPOINT asyncio 0 100

This also works with release 0.4 on the path.
"""

import argparse
import asyncio
import inspect
import json
import logging
import os
import sys
import threading
from collections import defaultdict
from contextlib import nullcontext
from functools import partial, wraps
from random import Random
from typing import Any

import trio

import tremula
from simulation.workflows import loops
from simulation.workflows.case import QUEUE, QUEUE_OPTIONS, Case
from simulation.workflows.interpreter import workflows_for
from simulation.workflows.model import problems_of
from tests.harness.waiting import TIMEOUT_S
from tremula.errors import Rejected
from tremula.events.event import Event
from tremula.events.publisher import content

CONCURRENT_RUNS = 25
SLOTS = 200  # steps that never end must leave enough for the children
CLIENT_OPTIONS = tremula.ClientOptions(timeout=f"{int(TIMEOUT_S * 1000)}ms")
HAS_CALLS = hasattr(tremula.Run, "call")
HAS_BUGS = "retry_after_cleanup" in inspect.signature(tremula.workflow).parameters
POLL_S = 0.02
POLLS_PER_REQUEST = 10


def with_crashes(function: Any, runtime: str, share: float) -> Any:
    """Return a workflow that loses a share of its attempts at a random moment."""
    loop = loops.Asyncio() if runtime == "asyncio" else loops.Trio()
    random = Random(0)

    @wraps(function)
    async def attempt(job: Any) -> Any:
        if random.random() >= share:
            return await function(job)
        await loop.move_on_after(random.expovariate(10), partial(function, job))
        raise ConnectionError("a planned crash")

    return attempt


def work(options: argparse.Namespace, cases: dict[str, Case]) -> None:
    functions = {each.__name__: each for each in workflows_for(cases)}
    program = functions["async_program"]
    functions["async_program"] = with_crashes(program, options.runtime, options.crashes)

    async def serve(open_client: Any) -> None:
        async with open_client(options.endpoint, options=CLIENT_OPTIONS) as client:
            await client.work(QUEUE, list(functions.values()), concurrency=SLOTS)

    if options.runtime == "asyncio":
        asyncio.run(serve(tremula.open_asyncio_client))
    else:
        trio.run(serve, tremula.open_trio_client)


def serving_calls(client: Any) -> Any:
    if not HAS_CALLS:
        return nullcontext()
    from simulation.workflows.called_hook import program_step

    return client.hook_worker(program_step)


async def drive(client: Any, case: Case) -> None:
    """Send the requests of a case until its run has ended."""
    state = None
    while not case.has_ended(state):
        for _ in range(POLLS_PER_REQUEST):
            due = case.next_request(state)
            state = None
            if due is None:
                await trio.sleep(POLL_S)
                continue
            label, request = due
            try:
                case.acknowledge(label, await client.request(request.name, request.arguments))
            except Rejected as error:
                if error.reason != "run_ended":
                    raise
        state = (await client.request("job.show", [QUEUE, case.job_id]))["state"]


async def read_logs(client: Any) -> dict[str | None, list[tuple[str, Any]]]:
    logs = defaultdict(list)
    cursor = 1
    while cursor is not None:
        rows, cursor, _ = await client.request("events.query", [{"pattern": "flows.*"}, cursor])
        for row in rows:
            event = Event(*row[: len(Event._fields)])
            logs[event.key].append((event.topic, content(event)))
    return logs


async def find_problems(options: argparse.Namespace) -> dict[int, list[str]]:
    cases = {
        seed: Case(seed, options.runtime, has_calls=HAS_CALLS, has_bugs=HAS_BUGS)
        for seed in range(options.first, options.end)
    }
    slots = trio.Semaphore(CONCURRENT_RUNS)

    async def run(case: Case) -> None:
        async with slots:
            with trio.move_on_after(options.timeout):
                await drive(client, case)

    async with tremula.open_trio_client(options.endpoint, options=CLIENT_OPTIONS) as client:
        await client.request("queue.define", [QUEUE, QUEUE_OPTIONS])
        by_id = {case.id: case for case in cases.values()}
        threading.Thread(target=work, args=(options, by_id), daemon=True).start()
        async with serving_calls(client), trio.open_nursery() as tasks:
            for case in cases.values():
                tasks.start_soon(run, case)
        logs = await read_logs(client)
        found = {}
        for seed, case in cases.items():
            timeline = await client.job(QUEUE, case.job_id).timeline()
            problems = problems_of(case, timeline["state"], logs[case.id])
            if problems:
                found[seed] = problems
                print(describe(case, timeline), file=sys.stderr)
        return found


def describe(case: Case, timeline: Any) -> str:
    lines = [f"{case.id}: {case.program}"]
    for token, outcomes in list(case.attempts.items()):
        seen = ["/".join([each.name, *each.errors]) for each in outcomes]
        lines.append(f"  attempt {token}: {' '.join(seen)}")
    for entry in timeline["entries"]:
        lines.append(f"  {[entry.get(name) for name in ('name', 'state', 'position', 'error')]}")
    return "\n".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("endpoint")
    parser.add_argument("runtime", choices=["asyncio", "trio", "sync"])
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int, help="the seed after the last")
    parser.add_argument("--crashes", type=float, default=0.3, help="the share of lost attempts")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_S, help="of a run, in seconds")
    logging.disable()  # the planned failures
    print(json.dumps(trio.run(find_problems, parser.parse_args())), flush=True)
    os._exit(0)  # without waiting for the worker, whose steps may never end
