"""The schedules A to I, which break stock PySyncObj and can run against any `Laboratory`.

Each function drives a new laboratory through one schedule, and its test checks the result.
Schedules control only links, clocks and processes, and never inspect a message. Where the outcome
depends on how many messages get through (A), that number is a parameter and the tests try every
value, because one implementation may send a burst where another sends a single message.
"""

from tests.cluster.core.raft.paper.laboratory import Crashed, Laboratory

THREE = "abc"
FIVE = "abcde"
LARGE_BYTES = 2 << 16
"""Twice the chunk size of stock PySyncObj (`appendEntriesBatchSizeBytes`)."""


def labels(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def settled(laboratory: Laboratory) -> None:
    """Elect `a`, and run until every node has applied its no-op and no message is in flight."""
    others = [name for name in laboratory.names if name != "a"]
    laboratory.elect("a", *others)
    laboratory.run(*laboratory.names)


def acknowledged_while_in_flight(laboratory: Laboratory, size: int, let_through: int) -> None:
    """A: an acknowledgement arrives while later batches are in flight, then the leader dies.

    A hundred writes of `size` bytes must exceed one batch. `let_through` is the number of messages
    that still reach the follower after it has acknowledged everything.
    """
    settled(laboratory)
    laboratory.write("a", *labels("early", 100), size=size)
    laboratory.tick("a", "a")
    first_burst = laboratory.queued_count("a", "b")
    laboratory.write("a", *labels("late", 100), size=size)
    laboratory.tick("a", "a")
    laboratory.deliver("a", "b", first_burst)
    laboratory.deliver("b", "a")
    second_burst = laboratory.queued_count("a", "b")
    laboratory.tick("a")  # the acknowledgement makes the leader resend, after the second burst
    laboratory.deliver("a", "b", second_burst)
    laboratory.deliver("b", "a")
    laboratory.tick("a")
    laboratory.deliver("a", "b", let_through)
    laboratory.crash("a")  # c has received none of the writes
    laboratory.elect("b", "c")
    laboratory.run("b", "c")


def diverged_follower_returns(laboratory: Laboratory, rounds: int) -> None:
    """B: a deposed leader with a short orphaned tail returns two leaders later."""
    settled(laboratory)
    laboratory.isolate("a")
    laboratory.write("a", *labels("orphan", 3))
    laboratory.tick("a", "a")
    laboratory.elect("b", "c")
    laboratory.write("b", *labels("kept", 400), size=700)
    laboratory.run("b", "c")
    laboratory.crash("b")
    laboratory.restart("b")
    laboratory.elect("c", "b")  # c starts probing a from the end of a much longer log
    laboratory.run("c", "b")
    laboratory.reconnect("a")
    laboratory.run("c", "b", "a", rounds=rounds)


def large_command(laboratory: Laboratory, size: int) -> int:
    """C: write `size` bytes, restart any node that crashes, and return the number of crashes."""
    settled(laboratory)
    laboratory.cut("a", "c")
    laboratory.write("a", "large", size=size)
    crashes = 0
    for _ in range(12):
        laboratory.tick("a")
        try:
            laboratory.exchange("a", "b")
        except Crashed as crash:
            crashes += 1
            laboratory.crash(crash.node)
            laboratory.restart(crash.node)
    return crashes


def overlapping_removals(laboratory: Laboratory) -> None:
    """D: an isolated leader removes both other nodes in a row, while they elect a new leader."""
    settled(laboratory)
    laboratory.isolate("a")
    laboratory.remove("a", "b")
    laboratory.remove("a", "c")
    laboratory.write("a", "here")
    laboratory.tick("a", "a", "a")
    laboratory.elect("b", "c")
    laboratory.write("b", "there")
    laboratory.run("b", "c")


def orphans_meet_a_snapshot(laboratory: Laboratory) -> None:
    """E: a deposed leader with unreplicated writes returns after the new leader has compacted."""
    settled(laboratory)
    laboratory.isolate("a")
    laboratory.write("a", *labels("orphan", 3))
    laboratory.tick("a", "a")
    laboratory.elect("b", "c")
    laboratory.write("b", *labels("kept", 20))
    laboratory.run("b", "c")
    laboratory.compact("b")
    laboratory.exchange("b", "c")
    laboratory.reconnect("a")
    for _ in range(20):
        laboratory.tick("b")
        while laboratory.deliver("b", "a", 1):
            laboratory.tick("a")  # a applies and acknowledges what it believes is committed
            laboratory.deliver("a", "b")


def acknowledgement_delayed_over_two_elections(laboratory: Laboratory) -> None:
    """G: an acknowledgement from `b` reaches `a` two terms later, when `a` is leader again."""
    settled(laboratory)
    laboratory.write("a", *labels("first", 5))
    laboratory.tick("a", "a")
    laboratory.deliver("a", "b")  # b appends the entries; its acknowledgements stay in flight
    laboratory.elect("c", "d", "e")
    laboratory.tick("c")
    laboratory.deliver("c", "a")  # a is deposed, and its tail is replaced by c's
    laboratory.isolate("c")  # d and e know c's term but have none of its entries
    laboratory.elect("a", "d", "e")
    laboratory.write("a", "second")
    for _ in range(4):
        laboratory.tick("a")
        laboratory.deliver("a", "d")
        laboratory.deliver("d", "a")
    laboratory.deliver("b", "a")
    laboratory.tick("a", "a")
    laboratory.crash("a")
    laboratory.crash("d")  # five nodes tolerate two failures
    laboratory.reconnect("c")
    laboratory.elect("c", "b", "e")
    laboratory.run("c", "b", "e")


def snapshot_wanted_while_one_is_made(laboratory: Laboratory) -> int:
    """H: a follower needs a snapshot while one is being built. Return the messages in that tick."""
    settled(laboratory)
    laboratory.isolate("c")
    laboratory.write("a", *labels("before", 20))
    laboratory.run("a", "b")
    laboratory.compact("a")
    laboratory.write("a", *labels("after", 5))
    laboratory.run("a", "b")
    laboratory.begin_compaction("a")
    laboratory.reconnect("c")  # the entries that c needs have been compacted
    sent_before = laboratory.sent
    laboratory.tick("a")
    return laboratory.sent - sent_before


def acknowledgement_of_a_removed_node(laboratory: Laboratory) -> None:
    """I: the leader removes a node whose acknowledgement is in flight."""
    settled(laboratory)
    laboratory.write("a", "last words")
    laboratory.tick("a", "a")
    laboratory.deliver("a", "b")
    laboratory.remove("a", "b")
    laboratory.tick("a")
    laboratory.deliver("b", "a")
