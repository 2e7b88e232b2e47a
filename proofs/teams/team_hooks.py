"""The hooks of one team. Its environment and its release have the two modules."""

import ctypes
import fcntl
import threading
import time
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from tremula import Effect, HookContext, hook, publish

TEAM: str = import_module("release").TEAM
VERSION: int = import_module("release").VERSION
FOLDER = Path(__file__).parents[1]

assert import_module("library").WORKS_FOR == TEAM, "this is the other team's dependency"
assert find_spec("cluster") is None, "only the client is installed"


@dataclass
class Item:
    number: int
    sent_at: float


@hook(f"{TEAM}.items", name=f"{TEAM}.handle", version=VERSION, max_attempts=9 + VERSION)
def handle(context: HookContext, item: Item) -> Effect:
    key = context.event.key
    with (FOLDER / f"{key}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            (FOLDER / f"{item.number}.overlap").touch()
        with (FOLDER / "calls").open("a") as calls:
            calls.write(f"{item.number} {VERSION} {time.time() - item.sent_at:.3f}\n")
    return publish(f"{TEAM}.done", item.number, key=key)


@hook(f"{TEAM}.harms", name=f"{TEAM}.harm", timeout="1s", max_attempts=1)
def do_harm(context: HookContext, how: str) -> None:
    """Bring down the process that this function shares with `handle`."""
    if how == "segfault":
        ctypes.string_at(0)
    elif how == "spin":
        sum(range(10**15))  # holds the GIL
    threading.Event().wait()
