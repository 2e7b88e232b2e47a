"""A worker for test_cleanup_upgrade.py, which runs with earlier releases too.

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


def is_repaired(file: str) -> bool:
    return Path(file).with_name("repaired").exists()


@tremula.workflow(QUEUE)
def order(run: tremula.BlockingRun, file: str) -> None:
    run.step("charge", note, file, "charge")
    run.wait_for_signal("go")
    if file.endswith("fallback"):
        try:
            if not is_repaired(file):
                raise KeyError("price")
        except KeyError:
            run.step("default", note, file, "default")
        run.step("bill", note, file, "bill")
        run.step("book", note, file, "book", cancellable=False)
        run.wait_for_signal("again")
    try:
        if not is_repaired(file):
            raise KeyError("address")
        if file.endswith("continued"):
            run.wait_for_signal("packed")
        run.step("ship", note, file, "ship")
    except Exception:
        run.step("refund", note, file, "refund", file.endswith("killed"))
        run.wait_for_signal("again")
        raise


if __name__ == "__main__":
    with tremula.open_client(sys.argv[1]) as client:
        client.work(QUEUE, [order])
