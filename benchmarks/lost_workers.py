"""Time how long a job and a workflow step wait after their worker is lost.

    ./dev bench lost-workers [--rounds 3] [--only restart]

Three nodes serve two workers. The second stands for one on another machine, so it has no proof that
the first has died. SIGSTOP stands for a machine that is unplugged. See README.md.
"""

import signal
import time
from contextlib import ExitStack
from pathlib import Path

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.targets import at_most
from tests.harness.growing_files import complete_lines
from tests.harness.processes import NAMES, RealCluster
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, open_client
from tremula.runtime.processes.process_tree import send_signal

APPLICATION = """
import time
from tremula import job, workflow
def work():
    with open("starts", "a") as file:
        print(time.monotonic(), file=file)
    time.sleep(600)
@job("QUEUE", overlap=OVERLAP)
def task(job):
    work()
@workflow("QUEUE", overlap=OVERLAP)
def flow(run):
    run.step("work", work)
"""
FUNCTIONS = ("task", "flow")
SCENARIOS = {  # with their labels, and their targets in seconds
    "restart": ("a worker is killed and restarted, from its start-up", 1),
    "kill-overlap": ("a worker is killed, with `overlap`", 2),
    "stop-overlap": ("a worker is stopped with SIGSTOP, with `overlap`", 5),
    "frozen": ("it is submitted 5 s after a worker was stopped", 1),
}
FROZEN_S = 5


def measure(scenario: str, endpoints: str, client: Client, folder: Path) -> float:
    """Return the longest wait, from the failure, the successor's start-up or the submission."""
    queue, starts = folder.name, folder / "starts"
    code = APPLICATION.replace("OVERLAP", str("overlap" in scenario)).replace("QUEUE", queue)
    (folder / "app.py").write_text(code)
    starts.touch()

    def start_worker(records: str) -> WorkerProcess:
        command = [*SUPERVISED, "app", "--concurrency=4"]
        worker = WorkerProcess(endpoints, folder, *command, TREMULA_RESTART_DIR=records)
        stack.enter_context(worker).wait_for("running up to")
        return worker

    def submit() -> None:
        for name in FUNCTIONS:
            client.submit(queue, name)

    with ExitStack() as stack:
        first = start_worker("records")
        if scenario != "frozen":
            submit()
            until_sync(lambda: len(complete_lines(starts)) == len(FUNCTIONS))
            starts.write_text("")
        time.sleep(1)
        if scenario != "restart":
            start_worker("off")
            time.sleep(1)
        began = time.monotonic()
        if scenario in ("restart", "kill-overlap"):
            first.process.kill()
        else:
            for pid in first.pids():
                send_signal(pid, signal.SIGSTOP)
        if scenario == "restart":
            start_worker("records")
            began = time.monotonic()
        elif scenario == "frozen":
            time.sleep(FROZEN_S)
            began = time.monotonic()
            submit()
        until_sync(lambda: len(complete_lines(starts)) == len(FUNCTIONS))
        return max(map(float, complete_lines(starts))) - began


async def run(rounds: int, only: str, root: Path) -> None:
    async with RealCluster(root) as cluster:
        await cluster.leader()
        endpoints = ",".join(str(cluster.endpoint(name)) for name in NAMES)

        def measure_all() -> None:
            with open_client(endpoints) as client:
                for scenario in (each for each in SCENARIOS if only in each):
                    label, target_s = SCENARIOS[scenario]
                    for number in range(rounds):
                        (folder := root / f"{scenario}{number}").mkdir()
                        wait_s = measure(scenario, endpoints, client, folder)
                        record(f"a job or a step: {label}", "s", wait_s, target=at_most(target_s))

        await trio.to_thread.run_sync(measure_all)


def main(rounds: int = 3, only: str = "") -> None:
    with benchmark("lost-workers") as folder:
        trio.run(run, rounds, only, folder)


if __name__ == "__main__":
    typer.run(main)
