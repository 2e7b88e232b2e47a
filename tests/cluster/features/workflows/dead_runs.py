"""Act as the worker of a run that starts a child and dies."""

from collections.abc import Callable
from typing import Any

Send = Callable[[str, list[Any]], Any]
HOUR_MS = 3_600_000


def start_child(
    send: Send, queue: str, run: int, child_queue: str, delay_ms: int | None = HOUR_MS
) -> tuple[int, int]:
    """Lease the queue's next job as a run, and start a child. Return it and the lease's token."""
    group = f"job.{queue}"
    send("group.join", [group, "w", HOUR_MS])
    token = send("group.fetch", [group, "w", 1, 1])[0]
    send("workflow.begin", [group, run, token])
    options = {"delay_ms": delay_ms} if delay_ms else None
    submit = ["job.submit", [child_queue, "charge", b"", None, None, options]]
    send("workflow.spawn", [group, run, token, [[run, [submit]]], "charge", 0, 1])
    return send("workflow.children", [queue, run, 1])[0]["id"], token


def die(send: Send, queue: str, run: int, token: int) -> None:
    send("group.settle", [f"job.{queue}", "w", [[run, token, "dead", "boom"]], []])


def dead_run(
    send: Send, queue: str, child_queue: str, *, needs_force: bool = False
) -> tuple[int, int]:
    """Return a dead run, and its child that starts in an hour."""
    run, _ = send("job.submit", [queue, "flow", b""])
    child, token = start_child(send, queue, run, child_queue)
    if needs_force:
        send("workflow.abort", [f"job.{queue}", run, token, [], None, True])
    die(send, queue, run, token)
    return run, child
