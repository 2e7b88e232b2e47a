"""Well-behaved and misbehaving handlers for the handler host to load."""

import _thread
import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

import trio
import trio.lowlevel

from tremula import Stopped, effects
from tremula.effects import Effect
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.api.exceptions import GiveUp


@hook("hooks.kv.*", priority=10)
def returns_effects(context: HookContext) -> list[Effect]:
    return [effects.put(f"seen/{context.key}", str(context.attempt))]


@hook(loop="trio")
async def is_async(context: HookContext) -> list[Effect]:
    await trio.lowlevel.checkpoint()
    return [effects.publish("seen", context.payload()["value"])]


@hook(loop="trio")
async def sleeps(context: HookContext) -> None:
    await trio.sleep(float(context.payload()["value"]))


def _announce_hang(context: HookContext) -> None:
    """Create the folder that the event names, if it names one."""
    if (value := context.payload()["value"]).startswith("/"):
        os.makedirs(value, exist_ok=True)


@hook()
def blocks(context: HookContext) -> None:
    time.sleep(600)


@hook(loop="trio")
async def blocks_its_loop(context: HookContext) -> None:
    _announce_hang(context)
    time.sleep(600)  # noqa: ASYNC251 - blocks on purpose


@hook(loop="trio")
async def ignores_cancellation(context: HookContext) -> None:
    _announce_hang(context)
    while True:
        try:
            await trio.sleep(600)
        except trio.Cancelled:
            pass


@hook()
def holds_the_interpreter(context: HookContext) -> None:
    """One call both announces the hang and blocks, so that no stop can come between the two."""
    ctypes.PyDLL(None).system(f"mkdir -p '{context.payload()['value']}'; exec sleep 600".encode())


@hook()
def kills_its_process(context: HookContext) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@hook()
def crashes_until_the_third_attempt(context: HookContext) -> None:
    if context.attempt < 3:
        os.abort()


@hook()
def leaves(context: HookContext) -> None:
    sys.exit("enough")


@hook()
def raises(context: HookContext) -> None:
    raise ValueError("no such customer")


@hook()
def returns_rubbish(context: HookContext) -> object:
    return 17


@hook()
def returns_a_list_with_rubbish(context: HookContext) -> list[object]:
    return [effects.put("a", b"1"), "put"]


@hook()
def returns_too_much(context: HookContext) -> list[Effect]:
    return [effects.put("a", bytes(2 * 1024 * 1024))]


@hook()
def prints_a_megabyte(context: HookContext) -> None:
    print("x" * 1024 * 1024)
    for number in range(1000):
        print(f"line {number}", file=sys.stderr)


@hook()
def logs(context: HookContext) -> None:
    context.log.warning("seen", revision=context.revision)


@hook()
def reads_stdin(context: HookContext) -> list[Effect]:
    return [effects.put("stdin", sys.stdin.read())]


@hook()
def starts_a_child_and_blocks(context: HookContext) -> None:
    child = subprocess.Popen(["sleep", "600"])
    Path(f"{context.payload()['value']}.pid").write_text(str(child.pid))
    _announce_hang(context)
    time.sleep(600)


@hook()
def tells_its_process(context: HookContext) -> list[Effect]:
    return [effects.put("pid", str(os.getpid()))]


@hook()
def gives_up(context: HookContext) -> None:
    raise GiveUp("no such customer")


@hook(loop="trio")
async def gives_up_in_a_nursery(context: HookContext) -> None:
    async def fail() -> None:
        raise GiveUp("no such customer")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail)


def _describe_batch(context: HookContext) -> list[Effect]:
    revisions = ",".join(str(event.revision) for event in context.events)
    values = ",".join(str(payload["value"]) for payload in context.payloads())
    newest = f"newest {context.revision} values {values} coalesced {context.coalesced}"
    return [effects.put("batch", f"{revisions} {newest}")]


@hook()
def counts_a_batch(context: HookContext) -> list[Effect]:
    return _describe_batch(context)


@hook(loop="trio")
async def counts_a_batch_async(context: HookContext) -> list[Effect]:
    return _describe_batch(context)


@hook(loop="trio")
async def tells_its_deadline(context: HookContext) -> list[Effect]:
    left = context.cancel_scope.deadline - trio.current_time()
    return [effects.put("left", str(left))]


@hook(loop="trio")
async def cancels_itself(context: HookContext) -> None:
    context.cancel_scope.cancel()
    await trio.sleep(600)


@hook(loop="trio")
async def moves_its_deadline(context: HookContext) -> None:
    context.cancel_scope.deadline += 600
    await trio.sleep(600)


@hook()
def asks_for_a_scope(context: HookContext) -> None:
    context.cancel_scope.cancel()


@hook()
def asks(context: HookContext) -> list[Effect]:
    return [effects.put("said", context.client)]


@hook(loop="trio")
async def asks_async(context: HookContext) -> list[Effect]:
    return [effects.put("said", context.client)]


@hook()
def returns_too_many(context: HookContext) -> list[Effect]:
    return [effects.put("a", b"1")] * 101


@hook()
def returns_an_object(context: HookContext) -> object:
    return object()


@hook()
def returns_a_generator(context: HookContext) -> object:
    return (effects.put("a", b"1") for _ in range(3))


_starts: list[int] = []


@hook(loop="trio")
async def counts_starts(context: HookContext) -> list[Effect]:
    number = int(context.payload()["value"])
    assert _starts == list(range(number)), f"{number} starts after {_starts}"
    _starts.append(number)
    return [effects.put("before", str(len(_starts) - 1))]


_name: ContextVar[str] = ContextVar("name", default="nobody")


@hook(loop="trio")
async def leaves_a_name(context: HookContext) -> list[Effect]:
    before = _name.get()
    _name.set(context.payload()["value"])
    return [effects.put("before", before)]


@hook(loop="trio")
async def leaves_a_note(context: HookContext) -> None:
    with Path(context.payload()["value"]).open("a") as file:  # noqa: ASYNC230 - it must not wait
        file.write(f"{context.revision}\n")


class Enough(BaseException):
    """An exception that `except Exception` does not catch."""


@hook()
def interrupts(context: HookContext) -> None:
    raise KeyboardInterrupt("enough")


@hook(loop="trio")
async def interrupts_async(context: HookContext) -> None:
    raise KeyboardInterrupt("enough")


@hook()
def raises_a_base(context: HookContext) -> None:
    raise Enough("it is")


@hook(loop="trio")
async def raises_a_base_async(context: HookContext) -> None:
    raise Enough("it is")


@hook(loop="trio")
async def interrupts_in_a_nursery(context: HookContext) -> None:
    async def fail() -> None:
        raise KeyboardInterrupt("enough")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail)


@hook()
def interrupts_the_main_thread(context: HookContext) -> None:
    _thread.interrupt_main()


@hook()
def leaves_a_thread(context: HookContext) -> None:
    thread = threading.Thread(target=sys.exit, args=("enough",))
    thread.start()
    thread.join()


@hook()
def ignores_its_stop(context: HookContext) -> None:
    with suppress(Stopped):
        _announce_hang(context)
        threading.Event().wait()
    threading.Event().wait()
