"""How a consumer handles late responses and acks that cannot be committed."""

from typing import Any, cast

import pytest
import trio
import trio.testing

from tremula.client.api.groups.competing import CompetingIntake
from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.groups.partitioned import UNCONFIRMED_MAX, PartitionedIntake
from tremula.client.api.requesting import Requesting
from tremula.client.connection.dispatcher import Dispatcher
from tremula.effects import put
from tremula.errors import Malformed, Rejected, TremulaError
from tremula.groups.assignment import ASSIGNED
from tremula.groups.lease import LeasedEvents

MORE = 50


class Cluster:
    """Responds to an intake when the test allows it. Implements `IntakeOwner` and `Requesting`."""

    group = "orders"
    member = "m"
    is_alive = True

    def __init__(self) -> None:
        self.answer: Any = None
        self.fetches = 0
        self.submitted: list[tuple[str, list[Any]]] = []
        self.may_answer = trio.Event()
        self.lost: list[TremulaError] = []
        self.news = 0

    def now(self) -> float:
        return trio.current_time()

    def tell_news(self) -> None:
        self.news += 1

    def lose_session(self, error: TremulaError) -> None:
        self.lost.append(error)

    async def request(self, name: str, args: Any = (), **_: Any) -> Any:
        if name == "session.open":
            return 1
        assert name == "group.fetch"
        self.fetches += 1
        answer, self.answer = self.answer, None
        if answer is None:
            await trio.sleep_forever()
        await self.may_answer.wait()
        if isinstance(answer, TremulaError):
            raise answer
        return answer

    async def submit(self, name: str, arguments: list[Any]) -> tuple[Any, bool]:
        await self.may_answer.wait()
        self.submitted.append((name, arguments))
        return [], True


@pytest.mark.parametrize("has_rejoined", [False, True])
async def test_events_leased_in_a_lost_session_are_released(
    autojump_clock: Any, has_rejoined: bool
) -> None:
    """They are not delivered, and so they must not lose an attempt."""
    cluster = Cluster()
    cluster.answer = [7, 0, [[1, _event(5)], [1, _event(6)]], 0]
    async with _fetching(cluster) as intake:
        intake.invalidate()
        if has_rejoined:
            intake.start_fetching()
        cluster.may_answer.set()
        await trio.sleep(1.0)
        assert intake.next_nowait() is None
        ((_, (_, _, items, _)),) = cluster.submitted
        assert items == [[5, 7, "later", 0], [6, 7, "later", 0]]


async def test_a_rejected_fetch_of_a_lost_session_is_ignored(autojump_clock: Any) -> None:
    """`unknown_member` for the old session does not end the new one."""
    cluster = Cluster()
    cluster.answer = Rejected("unknown_member", "no session")
    async with _fetching(cluster) as intake:
        intake.invalidate()
        intake.start_fetching()
        cluster.may_answer.set()
        await trio.sleep(1.0)
        assert (cluster.lost, cluster.fetches) == ([], 2)


async def test_delivery_pauses_while_acks_are_blocked(
    autojump_clock: Any,
) -> None:
    """Without a majority the consumer pauses, which limits the redeliveries after a crash."""
    cluster = Cluster()
    dispatcher = cast("Dispatcher", None)
    intake = PartitionedIntake(
        dispatcher,
        cluster,  # type: ignore[arg-type]
        UNCONFIRMED_MAX + MORE,
        stores_failures=True,
    )
    intake.take_change(ASSIGNED, 0, 1)
    intake.take_events(1, [[0, 1, _event(n + 1)] for n in range(UNCONFIRMED_MAX + MORE)])
    async with trio.open_nursery() as nursery:
        assert _handle(intake) == 1000
        nursery.start_soon(intake.run)
        await trio.testing.wait_all_tasks_blocked()  # a checkpoint is in flight
        assert _handle(intake, UNCONFIRMED_MAX) == UNCONFIRMED_MAX - 1000
        assert intake.next_nowait() is None
        news = cluster.news
        cluster.may_answer.set()
        await trio.sleep(1.0)
        assert cluster.news > news
        assert _handle(intake) == MORE
        nursery.cancel_scope.cancel()


def _handle(intake: PartitionedIntake, events_max: int = 1000) -> int:
    """Take and ack up to `events_max` events, and return how many."""
    for count in range(events_max):
        delivery: Delivery | None = intake.next_nowait()
        if delivery is None:
            return count
        delivery.ack_nowait()
    return events_max


def _event(revision: int) -> list[Any]:
    return [revision, "t", "k", [b"", None, None], None, None, None, 0, None, 0, 0, 0, 0]


class _fetching:
    """Runs an intake whose first fetch is in flight."""

    def __init__(self, cluster: Cluster) -> None:
        requesting = cast("Requesting", cluster)
        leased = LeasedEvents[Any](128, 10.0, grows_to=500)
        self._intake = CompetingIntake(requesting, cluster, leased)  # type: ignore[arg-type]
        self._nursery = trio.open_nursery()

    async def __aenter__(self) -> CompetingIntake:
        nursery = self._scope = await self._nursery.__aenter__()
        nursery.start_soon(self._intake.run)
        self._intake.start_fetching()
        await trio.testing.wait_all_tasks_blocked()
        return self._intake

    async def __aexit__(self, *error: Any) -> None:
        self._scope.cancel_scope.cancel()
        await self._nursery.__aexit__(*error)


async def test_the_lease_of_a_late_response_is_extended(autojump_clock: Any) -> None:
    """A repeated response may carry an expired lease.

    The member sends occasional extensions, and the cluster decides whether the lease still holds.
    """
    cluster = Cluster()
    cluster.answer = [7, 0, [[1, _event(5)]], 0, 0]
    cluster.may_answer.set()
    async with _fetching(cluster) as intake:
        await trio.sleep(1.0)
        delivery = intake.next_nowait()
        assert delivery is not None
        submitted = [item for _, (_, _, items, _) in cluster.submitted for item in items]
        assert 0 < len(submitted) < 10
        assert {item[2] for item in submitted} == {"extend"}


async def test_effects_do_not_wait_for_a_batch(mock_clock: Any) -> None:
    """They are sent although no time passes, and other events are prefetched."""
    cluster = Cluster()
    cluster.answer = [7, 0, [[1, _event(5)], [1, _event(6)]], 0]
    cluster.may_answer.set()
    partitioned = PartitionedIntake(cast("Dispatcher", None), cluster, 8, stores_failures=True)  # type: ignore[arg-type]
    partitioned.take_change(ASSIGNED, 0, 1)
    partitioned.take_events(1, [[0, 1, _event(5)]])
    async with _fetching(cluster) as competing, trio.open_nursery() as nursery:
        nursery.start_soon(partitioned.run)
        for intake in (partitioned, competing):
            delivery = intake.next_nowait()
            assert delivery is not None
            delivery.ack_nowait([put("k", b"v")])
            await trio.testing.wait_all_tasks_blocked()
        assert [name for name, _ in cluster.submitted] == ["group.checkpoint", "group.settle"]
        nursery.cancel_scope.cancel()


async def test_an_ack_does_not_wait_for_an_event_in_progress(mock_clock: Any) -> None:
    """A client may be waiting for the result of a quick job beside a slow one."""
    cluster = Cluster()
    cluster.answer = [7, 0, [[1, _event(5)], [1, _event(6)]], 0]
    cluster.may_answer.set()
    async with _fetching(cluster) as intake:
        _slow, quick = iter(intake.next_nowait, None)
        quick.ack_nowait()
        await trio.testing.wait_all_tasks_blocked()
        assert [name for name, _ in cluster.submitted] == ["group.ack"]


async def test_expedited_acks_do_not_wait_for_a_batch(mock_clock: Any) -> None:
    """`Consumer.flush` expedites the intake: its acks are sent although no time passes."""
    cluster = Cluster()
    cluster.answer = [7, 0, [[1, _event(5)], [1, _event(6)]], 0]
    cluster.may_answer.set()
    partitioned = PartitionedIntake(cast("Dispatcher", None), cluster, 8, stores_failures=True)  # type: ignore[arg-type]
    partitioned.take_change(ASSIGNED, 0, 1)
    partitioned.take_events(1, [[0, 1, _event(5)]])
    async with _fetching(cluster) as competing, trio.open_nursery() as nursery:
        nursery.start_soon(partitioned.run)
        for intake in (partitioned, competing):
            delivery = intake.next_nowait()
            assert delivery is not None
            delivery.ack_nowait()
            await trio.testing.wait_all_tasks_blocked()
            assert not intake.is_flushed
            intake.expedite()
            await trio.testing.wait_all_tasks_blocked()
            assert intake.is_flushed
        assert [name for name, _ in cluster.submitted] == ["group.checkpoint", "group.ack"]
        nursery.cancel_scope.cancel()


class RefusingCluster(Cluster):
    """Refuses `group.ack`."""

    async def submit(self, name: str, arguments: list[Any]) -> tuple[Any, bool]:
        response = await super().submit(name, arguments)
        return (Malformed("refused"), True) if name == "group.ack" else response


async def test_refused_acks_are_settled(autojump_clock: Any) -> None:
    """Later ones are sent as plain acks again."""
    cluster = RefusingCluster()
    cluster.answer = [7, 0, [[1, _event(5)], [1, _event(6)]], 0]
    cluster.may_answer.set()
    async with _fetching(cluster) as intake:
        for _ in range(2):
            await trio.sleep(1.0)
            delivery = intake.next_nowait()
            assert delivery is not None
            delivery.ack_nowait()
        await trio.sleep(1.0)
        assert [(name, arguments[2]) for name, arguments in cluster.submitted] == [
            ("group.ack", [(7, [5])]),
            ("group.settle", [[5, 7, "ack", None]]),
            ("group.ack", [(7, [6])]),
            ("group.settle", [[6, 7, "ack", None]]),
        ]
        assert (cluster.lost, intake.is_flushed) == ([], True)


async def test_packed_events_of_a_lost_session_are_released(autojump_clock: Any) -> None:
    """Their revisions come from the batch's first revision and their positions."""
    cluster = Cluster()
    cluster.answer = [7, 0, [[1, b"", [1, 3], 10, 0, 0]], 0]
    async with _fetching(cluster) as intake:
        intake.invalidate()
        intake.start_fetching()
        cluster.may_answer.set()
        await trio.sleep(1.0)
        ((_, (_, _, items, _)),) = cluster.submitted
        assert [item[:3] for item in items] == [[11, 7, "later"], [13, 7, "later"]]
