"""Messages that become replicated data keep the wording of release 0.2 below entry version 10.

released_wording.txt is the output of `messages(9)` with the code of that release (eb56743).
"""

from pathlib import Path
from typing import Any, Final

from cluster.core.machine import operations
from tests.harness.entries import Driver
from tests.upgrades.invalid_effects import (
    EFFECTS,
    EVENT,
)

RELEASED: Final = Path(__file__).with_name("released_wording.txt")


def messages(version: int) -> list[str]:
    """Return the messages in the results of rejected effects, settles and registrations."""
    driver = Driver()

    def run(name: str, *args: Any) -> Any:
        operation = operations.pack(0, 0, name, args)
        body = operations.seal([operation], driver.wall_ms, driver.elapsed_ms, version)
        return driver.apply(bytes((operations.REGULAR,)) + body).results[0]

    run("group.define", "g", "t", 1, "earliest", 1)
    run("group.join", "g", "m", 60_000)
    revisions = [run("publish", *EVENT) for _ in EFFECTS]
    units = [[0, revision, [effect]] for revision, effect in zip(revisions, EFFECTS, strict=True)]
    progress = [[0, 1, revisions[-1], [], False, len(revisions), []]]
    rejected = run("group.checkpoint", "g", "m", progress, units)
    assert [unit for unit in units if unit[1] not in {each[1] for each in rejected}] == []

    job, _ = run("job.submit", "mail", "send", b"")
    run("group.join", "job.mail", "m", 60_000)
    token = run("group.fetch", "job.mail", "m", 1, 1_000)[0]
    run("job.cancel", "mail", [job])
    rejected += run("group.settle", "job.mail", "m", [[job, token, "extend", None]], [])
    rejected += run("group.settle", "job.mail", "m", [[job, token + 1, "ack", None]], [])

    policy = {"name": "h", "pattern": "t", "scope": "cluster", "type": "shell", "partitions": 1}
    run("hook.register", "a", [[policy | {"version": 2}, True, None]])
    run("group.define", "hook.h", "t", 1, "latest", 2)
    for change in ({"version": 1}, {"version": 3, "partitions": 2}):
        rejected += run("hook.register", "b", [[policy | change, True, None]])
    return [f"{code}: {message}" for *_, code, message in rejected]


def test_older_entries_keep_the_released_wording() -> None:
    """A node of release 0.2 stores the same text, so the digests agree."""
    assert messages(9) == RELEASED.read_text(encoding="utf-8").splitlines()


def test_newer_entries_use_the_current_wording() -> None:
    """The released wording is not applied once all nodes are upgraded."""
    found = messages(10)
    assert "malformed: job.submit: set either delay_ms or at_ms, not both" in found
    assert not [message for message in found if "needed" in message or "a text" in message]
