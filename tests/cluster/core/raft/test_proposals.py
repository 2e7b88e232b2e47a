"""The proposal queue: batching, forwarding, and exactly one response for each caller."""

from collections.abc import Callable
from typing import Any

import pytest

from cluster.core.machine.idempotency import OperationKey
from cluster.core.machine.operations import pack
from cluster.core.machine.weights import weigh
from cluster.core.raft import proposals
from cluster.core.raft.proposals import ROWS_WEIGHT, Forwarded, Proposals
from tremula.errors import LeaderChanged, NoLeader, NotLeader, Overloaded


class Callers:
    """Creates named callbacks and records the result that each receives."""

    def __init__(self) -> None:
        self.results: dict[str, object] = {}

    def __call__(self, name: str) -> Callable[[object], None]:
        def done(result: object) -> None:
            assert name not in self.results, f"{name} got two results"
            self.results[name] = result

        return done

    def kinds(self) -> dict[str, type]:
        return {name: type(result) for name, result in self.results.items()}


def test_batches_are_ordered_and_bounded() -> None:
    """Batches keep their order and are bounded by count and bytes; an oversized proposal goes
    alone."""
    queue = Proposals()
    for payload in (b"1", b"22", b"333", b"4" * 100, b"5"):
        queue.add(payload, None)
    assert [p.payload for p in queue.take(2, 1000)] == [b"1", b"22"]
    assert [p.payload for p in queue.take(9, 50)] == [b"333"]
    assert [p.payload for p in queue.take(9, 50)] == [b"4" * 100]
    assert queue.pending_bytes == 1
    assert [p.payload for p in queue.take(9, 50)] == [b"5"]
    assert (queue.pending_bytes, queue.take(9, 50)) == (0, [])


def test_a_followers_bundle_stays_together() -> None:
    """A forwarded bundle is never split, because its reply names one offset in one entry."""
    queue = Proposals()
    queue.add(b"own", None)
    bundle, next_bundle = Forwarded("b", 1), Forwarded("b", 2)
    for _ in range(5):
        queue.add(b"x", None, bundle)
    queue.add(b"y", None, next_bundle)
    assert [p.origin for p in queue.take(2, 1000)] == [None, *[bundle] * 5]
    assert [p.origin for p in queue.take(2, 1000)] == [next_bundle]


def test_a_full_queue_rejects_proposals() -> None:
    """Beyond the byte or operation limit, a proposal gets `Overloaded` and is not queued."""
    callers = Callers()
    queue = Proposals()
    large = bytes(proposals.PENDING_BYTES_MAX // 2)
    queue.add(large, callers("one"))
    queue.add(large, callers("two"))
    queue.add(b"x", callers("three"))
    assert callers.kinds() == {"three": Overloaded}
    assert len(queue.pending) == 2
    queue.take(2, 2 * len(large))
    assert not queue.is_full(1)
    for _ in range(proposals.PENDING_OPERATIONS_MAX):
        queue.add(b"", None)
    assert queue.is_full(0)


def test_each_caller_gets_its_own_result() -> None:
    """Each caller gets the result at its own offset in the applied entry."""
    callers = Callers()
    queue = Proposals()
    queue.wait(7, 2, 0, [callers("a"), None, callers("b")])
    queue.wait(7, 2, 3, [callers("forwarded")])
    queue.wait(8, 2, 0, [callers("later")])
    queue.applied(7, 2, [10, 11, 12, 13])
    assert callers.results == {"a": 10, "b": 12, "forwarded": 13}
    queue.applied(8, 2, [20])
    queue.applied(8, 2, [20])
    assert callers.results["later"] == 20


def test_an_overwritten_entry_has_an_unknown_outcome() -> None:
    """The callers of an entry overwritten in another term get an unknown outcome."""
    callers = Callers()
    queue = Proposals()
    queue.wait(7, 2, 0, [callers("a")])
    queue.applied(7, 3, [10])
    assert callers.kinds() == {"a": LeaderChanged}


def test_a_snapshot_that_jumps_over_an_entry_leaves_its_outcome_unknown() -> None:
    """Entries covered by a snapshot get an unknown outcome, while later ones still get results."""
    callers = Callers()
    queue = Proposals()
    for index in (5, 6, 7):
        queue.wait(index, 1, 0, [callers(str(index))])
    queue.skipped(6)
    assert callers.kinds() == {"5": LeaderChanged, "6": LeaderChanged}
    queue.applied(7, 1, ["result"])
    assert callers.results["7"] == "result"


def test_a_forwarded_bundle_gets_results_from_its_entry() -> None:
    """A follower responds to its callers when it applies the entry that contains their bundle."""
    callers = Callers()
    queue = Proposals()
    queue.add(b"1", callers("one"))
    queue.add(b"2", callers("two"))
    bundle_id, payloads = queue.forward("a", queue.take(9, 1000))
    assert payloads == [b"1", b"2"]
    queue.placed(bundle_id, 9, 4, 3, applied=8)
    queue.applied(9, 4, ["x", "x", "x", "first", "second"])
    assert callers.results == {"one": "first", "two": "second"}


def test_a_late_forward_reply_gives_an_unknown_outcome() -> None:
    """If the forward reply arrives after its entry was applied, the outcome is unknown."""
    callers = Callers()
    queue = Proposals()
    queue.add(b"1", callers("one"))
    bundle_id, _ = queue.forward("a", queue.take(9, 1000))
    queue.placed(bundle_id, 9, 4, 0, applied=9)
    assert callers.kinds() == {"one": LeaderChanged}
    queue.placed(bundle_id, 10, 4, 0, applied=9)
    queue.applied(10, 4, ["nobody's"])


def test_unsent_proposals_fail_definitely() -> None:
    """Unsent and refused proposals fail definitely, while other forwarded ones are unknown."""
    callers = Callers()
    queue = Proposals(first_bundle_id=77)
    for name in ("refused", "lost", "placed", "pending"):
        queue.add(name.encode(), callers(name))
    refused, _ = queue.forward("a", queue.take(1, 1000))
    assert refused == 78
    queue.forward("a", queue.take(1, 1000))
    placed, _ = queue.forward("a", queue.take(1, 1000))
    queue.placed(placed, 9, 1, 0, applied=1)
    queue.refused(refused, NotLeader(None))
    queue.lost_leader("b")
    assert callers.kinds()["refused"] is NotLeader
    queue.lost_leader("a")
    queue.fail_pending(NoLeader())
    assert callers.kinds() == {
        "refused": NotLeader,
        "lost": LeaderChanged,
        "placed": LeaderChanged,
        "pending": NoLeader,
    }
    assert queue.pending_bytes == 0


def test_a_deposed_leader_drops_only_forwarded_bundles() -> None:
    """`drop_forwarded` returns each unappended bundle once and keeps local proposals queued."""
    callers = Callers()
    queue = Proposals()
    bundle = Forwarded("b", 5)
    queue.add(b"own", callers("own"))
    queue.add(b"1", None, bundle)
    queue.add(b"2", None, bundle)
    assert queue.drop_forwarded() == [bundle]
    assert [p.payload for p in queue.pending] == [b"own"]
    assert queue.pending_bytes == 3
    assert callers.results == {}


@pytest.mark.parametrize("bytes_max", [64 << 10, 64 << 20])
def test_transactions_with_ranges_share_no_entry(bytes_max: int) -> None:
    """Range transactions get separate entries, because applying an entry cannot be paused."""
    proposals = Proposals(weigh=weigh)
    light = pack(1, 2, "txn", [[], [["put", "k", b"range"]]])
    heavy = pack(2**62, 2**62, "txn", [[], [["range", "", ""]]])
    for payload in (light, heavy, light, heavy, light):
        proposals.add(payload, None)

    entries = []
    while proposals.pending:
        entries.append([proposal.payload for proposal in proposals.take(1000, bytes_max)])

    assert entries == [[light, heavy, light], [heavy, light]]
    assert proposals.pending_bytes == 0


def test_an_idempotency_key_does_not_hide_a_costly_operation() -> None:
    """The key comes before the name in a packed operation."""
    numbered: Any = [2**62, OperationKey(bytes(16), bytes(16), bytes(16), 1, 1)]
    assert weigh(pack(2**62, numbered, "txn", [[], [["range", "", ""]]])) > ROWS_WEIGHT
    assert weigh(pack(2**62, numbered, "put", ["k", b""])) < ROWS_WEIGHT
