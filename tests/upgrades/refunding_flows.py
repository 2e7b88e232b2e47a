"""A worker for test_cleanup_upgrade.py, which runs with release 0.8 too.

Each step appends its name to a file. The bug is gone once the file `repaired` exists.
"""

import os
import signal
import sys
from pathlib import Path

import tremula

QUEUE = "refunds"


def note(file: str, name: str, kills: bool = False) -> None:
    with Path(file).open("a") as calls:
        print(name, file=calls)
    if kills:
        os.kill(os.getpid(), signal.SIGKILL)


@tremula.workflow(QUEUE)
def order(run: tremula.BlockingRun, file: str) -> None:
    run.step("charge", note, file, "charge")
    run.wait_for_signal("go")
    try:
        if not Path(file).with_name("repaired").exists():
            raise KeyError("address")
        run.step("ship", note, file, "ship")
    except Exception:
        run.step("refund", note, file, "refund", file.endswith("killed"))
        run.wait_for_signal("again")
        raise


if __name__ == "__main__":
    with tremula.open_client(sys.argv[1]) as client:
        client.work(QUEUE, order)
