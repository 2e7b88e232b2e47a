"""A failure or a deploy of a worker, or of its node, holds only the keys that were running."""

from typing import Any

import pytest
import trio

from hooks.execution.membership.resumption import Resumption
from hooks.replicated.worker_identities import identity_of
from pubsub.group_reads import assignments_version
from pubsub.group_state.handovers import replaces
from simulation.node.hook_worker import HookWorker, PlainHookWorker
from tests.hooks.execution.handovers.workplace import Workplace, state
from tests.hooks.workers.teams import Teams, simulated
from tremula.client.api.hook_worker.attachment import REPORT_WAIT_S
from tremula.runtime.calls.outcomes import DONE, outcome_to_wire
from tremula.runtime.supervisor.call import BLOCKED_LOOP_S

pytestmark = pytest.mark.slow
FULL = pytest.mark.full


@simulated()
async def test_a_deploy_holds_no_other_key(teams: Teams) -> None:
    """The long attempts run once, and the next events of their keys follow them."""
    place = Workplace(teams)
    old = await place.start()
    long = await place.begin(5)
    later = [await teams.admin.publish("work", 0, key=f"long{n}") for n in range(4)]
    place.hook = place.hook | {"overlap": True}
    await place.start()
    assert await place.time_calls() < 0.5
    place.workers[old].drain()
    assert await place.time_calls() < 0.5
    assert await place.finish(long + later) == [1] * 8


@simulated()
async def test_a_killed_worker_holds_only_its_running_keys(teams: Teams) -> None:
    """Those wait for its lease, because a closed connection does not prove that it has stopped."""
    place = Workplace(teams)
    first = await place.start(kind=PlainHookWorker)
    long = await place.begin(2)
    await place.start()
    place.kill(first)
    killed = trio.current_time()
    assert await place.time_calls() < 0.5
    await trio.sleep(5)
    assert [len(place.runs_of(each)) for each in long] == [1] * 4
    assert "former owner" in str(await teams.admin.hooks.explain(long[0]))
    assert await place.finish(long) == [2] * 4
    assert min(place.runs_of(each)[1].began for each in long) < killed + 10
    assert state(teams, "SELECT sum(losses) FROM worker_losses") == 4


@pytest.mark.parametrize(("is_silent", "bound_s"), [(False, 0.5), (True, 3)])
def test_with_overlap_no_key_waits_for_a_lease(is_silent: bool, bound_s: float) -> None:
    """A new worker alone repeats nothing."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams, overlap=True)
        first = await place.start()
        long = await place.begin(2)
        await place.start()
        await trio.sleep(0.5)
        assert len(place.runs) == 4
        place.kill(first, is_silent=is_silent)
        killed = trio.current_time()
        assert await place.finish(long) == [2] * 4
        assert place.runs[-1].began < killed + bound_s

    simulated()(scenario)()


@simulated()
async def test_a_wrong_suspicion_does_no_harm(teams: Teams) -> None:
    """Nothing is repeated, no snooze ends early, and the worker gets its share back."""
    place = Workplace(teams)
    paused = await place.start()
    await place.start()
    long = await place.begin(5, keys=8)
    snoozed = await place.begin(-6, keys=8, prefix="snoozed")
    await trio.sleep(0.1)
    place.pause(paused, 4)
    await trio.sleep(3)
    assert await place.time_calls() < 0.5
    assert await place.finish(long + snoozed) == [1] * 8 + [2] * 8
    assert all(second.began >= first.ended + 5.99 for first, second in map(place.runs_of, snoozed))
    await place.time_calls()
    assert paused in {run.worker for run in place.runs[-16:]}
    assert not state(teams, "SELECT count(*) FROM worker_losses")


@simulated()
async def test_a_blocked_worker_loses_the_keys_that_it_has_not_begun(teams: Teams) -> None:
    """As the only one it keeps them."""
    place = Workplace(teams)
    blocked = place.workers[await place.start()]
    token = state(teams, "SELECT max(token) FROM group_partitions")
    blocked.block(2)
    await place.time_calls()
    assert state(teams, "SELECT max(token) FROM group_partitions") == token
    await place.start()
    blocked.block(600)
    assert await place.time_calls() < 2 - BLOCKED_LOOP_S
    assert await place.time_calls() < 0.5


@simulated()
async def test_a_busy_worker_loses_nothing(teams: Teams) -> None:
    """Its slots are full, and its rate is used up."""
    place = Workplace(teams, concurrency=1, rate="1/s")
    await place.start()
    await place.start()
    token = state(teams, "SELECT max(token) FROM group_partitions")
    assert await place.finish(await place.begin(1.5)) == [1] * 4
    assert state(teams, "SELECT max(token) FROM group_partitions") == token


@simulated()
async def test_a_function_that_stalls_its_worker_commits_despite_overlap(teams: Teams) -> None:
    """The two workers do not fence each other for ever."""

    class Stalling(Workplace):
        async def handle(self, host: str, request: Any, delivery: Any) -> Any:
            self.workers[host].block(3)
            return await super().handle(host, request, delivery)

    place = Stalling(teams, overlap=True)
    await place.start()
    await place.start()
    assert await place.finish(await place.begin(3, keys=1)) <= [3]
    assert place.runs[1].began < place.runs[0].began + 2 - BLOCKED_LOOP_S


@pytest.mark.parametrize(
    ("fault", "leads", "bound_s"),
    [
        ("crash", True, 1.5),
        ("freeze", False, 4),
        pytest.param("crash", False, 1.5, marks=FULL),
        pytest.param("power_loss", True, 4, marks=FULL),
        pytest.param("isolate", False, 4, marks=FULL),
    ],
)
@pytest.mark.parametrize("workers", [pytest.param(1, marks=FULL), 2])
def test_a_worker_survives_its_node(fault: str, leads: bool, bound_s: float, workers: int) -> None:
    """Neither its running attempts nor those that end before it notices run again."""

    async def scenario(teams: Teams) -> None:
        place, cluster = Workplace(teams), teams.cluster
        node, *others = sorted(cluster.names, key=lambda name: (name == cluster.leader) != leads)
        for name in [node, *others][:workers]:
            await place.start(name)
        sent = await place.begin(5) + await place.begin(0.5, prefix="short")
        if fault == "freeze":
            cluster.freeze(node, 3)
        elif fault == "isolate":
            cluster.partition(node, others)
        else:
            getattr(cluster, fault)(node)
        assert await place.time_calls() < bound_s
        assert await place.finish(sent) == [1] * 8
        cluster.heal()

    simulated(nodes=3)(scenario)()


@pytest.mark.parametrize("overlap", [False, pytest.param(True, marks=FULL)])
def test_a_worker_leaves_a_stopping_node_with_its_attempts(overlap: bool) -> None:
    """The node stays a voter until they end, because the other nodes may be stopped next."""

    async def scenario(teams: Teams) -> None:
        place, cluster = Workplace(teams, overlap=overlap), teams.cluster
        node = next(name for name in reversed(cluster.names) if name != cluster.leader)
        for _ in range(2):
            await place.start(node)
        long = await place.begin(5)
        cluster.stop(node)
        assert await place.time_calls() < 1
        await trio.sleep(3)
        assert cluster._run.machines[node].has_core
        assert await place.finish(long) == [1] * 4
        await trio.sleep(1)
        assert not cluster._run.machines[node].has_core

    simulated(nodes=3)(scenario)()


@FULL
@simulated(nodes=3)
async def test_workers_stay_if_all_nodes_stop(teams: Teams) -> None:
    """No other node would take them, and nothing may run again after a clean stop."""
    place, cluster = Workplace(teams), teams.cluster
    for name in cluster.names:
        await place.start(name)
    long = await place.begin(3, keys=16)
    for name in cluster.names:
        cluster.stop(name)
    cluster.restart(*cluster.names)
    await trio.sleep(12)
    assert await place.finish(long) == [1] * 16


@FULL
@simulated()
async def test_replaced_sessions_do_not_count_as_workers(teams: Teams) -> None:
    """Twice this number is more than one token may attach."""
    place = Workplace(teams, partitions=64)
    workers = [await place.start() for _ in range(20)]
    sent = await place.begin(12, keys=80)
    for each in workers:
        place.workers[each].disconnect()
    assert await place.finish(sent) == [1] * 80


@simulated()
async def test_an_event_kills_at_most_five_workers_with_overlap(teams: Teams) -> None:
    """Each loss is counted although the next worker needs to wait for no lease."""
    killed = []

    class Poisoned(Workplace):
        async def handle(self, host: str, request: Any, delivery: Any) -> Any:
            await trio.sleep(0.02)
            killed.append(host)
            self.kill(host)
            await trio.sleep_forever()

    place = Poisoned(teams, overlap=True, max_attempts=4)
    for _ in range(6):
        await place.start()
    revision = await teams.admin.publish("work", 0, key="poison")
    assert "worker_lost" in await teams.outcome(revision, "h")
    assert len(killed) == 5


@pytest.mark.parametrize("overlap", [False, pytest.param(True, marks=FULL)])
def test_an_event_that_runs_alone_holds_no_other_key(overlap: bool) -> None:
    """After two lost workers it is a suspect. It stays with its third, and the others move."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams, overlap=overlap)
        for _ in range(4):
            await place.start()
        long = await place.begin(6, keys=1)
        for runs in (2, 3):
            await trio.sleep(0.1)  # a worker that is lost during its start-up does not count
            place.kill(place.runs[-1].worker)
            await teams.eventually(lambda runs=runs: len(place.runs) == runs)
        assert await place.time_calls() < 1.5
        assert await place.time_calls() < 0.5
        assert await place.finish(long) == [3]

    simulated()(scenario)()


@simulated()
async def test_survivors_count_towards_concurrency_and_outlast_their_lease(teams: Teams) -> None:
    """The connection is lost twice, which is no lost worker."""
    place = Workplace(teams, concurrency=4)
    worker = place.workers[await place.start()]
    long = await place.begin(12)
    for _ in range(2):
        worker.disconnect()
        await trio.sleep(0.5)
    (other,) = await place.begin(0, keys=1, prefix="other")
    assert place.runs_of(other)[0].began >= place.runs[0].ended
    assert await place.finish(long) == [1] * 4
    assert not state(teams, "SELECT count(*) FROM worker_losses")


@pytest.mark.parametrize("options", [{"batch_max": 2}, {"partitions": 1}])
def test_other_hooks_stop_their_attempts_and_continue(options: dict[str, int]) -> None:
    """They need not wait for the lease either."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams, **options)
        worker = place.workers[await place.start()]
        sent = await place.begin(1, keys=1)
        worker.disconnect()
        assert await place.finish(sent) == [2]
        assert place.runs[1].began < place.runs[0].began + 1

    simulated()(scenario)()


@pytest.mark.parametrize("request_name", ["group.seek", "group.skip"])
def test_an_operator_fences_a_former_owner(request_name: str) -> None:
    """Its attempts are stopped before the owner repeats them."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams, partitions=2)
        old = place.workers[await place.start()]
        first, *others = await place.begin(2, keys=8)
        await place.start()
        old.drain()
        await trio.sleep(0.3)
        await teams.admin.request(request_name, ["hook.h", first])
        assert max(await place.finish(others)) == 2

    simulated()(scenario)()


def test_only_the_same_worker_replaces_a_member() -> None:
    """Another secret, another principal or an earlier session does not."""

    def name(principal: str, secret: bytes, number: int) -> str:
        return f"a/w.{Resumption(identity_of(principal, secret), number).suffix}"

    member = name("shop", b"1", 2)
    assert replaces(name("shop", b"1", 3), member)
    for other in [("shop", b"2", 3), ("bank", b"1", 3), ("shop", b"1", 1)]:
        assert not replaces(name(*other), member)


@simulated()
async def test_another_worker_cannot_claim_a_session(teams: Teams) -> None:
    """It has the same token and the member's name, and lists the attempt as its own success."""
    place = Workplace(teams)
    await place.start()
    (revision,) = await place.begin(2, keys=1)
    member, token = state(teams, "SELECT owner, max(token) FROM group_partitions")

    class Claimant(HookWorker):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments, name=member.partition("/")[2] + "0")
            self._sessions = 9
            started = "h", revision, token + 100, 1
            self._calls.ended.append((trio.current_time(), started, outcome_to_wire(DONE)))

    await place.start(kind=Claimant)
    assert await place.finish([revision]) == [1]
    assert state(teams, "SELECT count(*) FROM group_members") == 2


@FULL
@simulated()
async def test_a_worker_survives_a_second_loss_before_it_has_joined(teams: Teams) -> None:
    """Its third session replaces the second, of which its node does not know yet."""
    place = Workplace(teams)
    worker = place.workers[await place.start()]
    long = await place.begin(5)
    teams.cluster.slow_disk("a", 0.3)
    worker.decided = trio.Event()
    worker.disconnect()
    await worker.decided.wait()
    await trio.sleep(0.02)
    worker.disconnect()
    assert await place.finish(long) == [1] * 4
    teams.cluster.heal()


@pytest.mark.parametrize("drains", [True, pytest.param(False, marks=FULL)])
def test_survivors_finish_in_partitions_that_have_moved(drains: bool) -> None:
    """Neither a drain nor a pause of the hook interrupts them."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams)
        first = place.workers[await place.start()]
        long = await place.begin(3, keys=8)
        later = [await teams.admin.publish("work", 0, key=f"long{n}") for n in range(8)]
        await place.start()
        first.disconnect()
        assert await place.time_calls() < 0.5
        await trio.sleep(0.5)
        if drains:
            first.drain()
        else:
            await teams.admin.request("group.pause", ["hook.h"])
            await place.finish(long)
            await teams.admin.request("group.resume", ["hook.h"])
        assert await place.finish(long + later) == [1] * 16

    simulated()(scenario)()


@pytest.mark.parametrize(
    ("moment", "seconds", "grace_s"),
    [
        ("before", 3, 30),
        ("between", 3, 30),
        ("between", 0.3, 0),
        pytest.param("attaching", 3, 30, marks=FULL),
        pytest.param("attaching", 0.3, 0, marks=FULL),
    ],
)
def test_a_drain_without_a_session_still_commits_its_attempts(
    moment: str, seconds: float, grace_s: float
) -> None:
    """Attempts that have ended are committed even after the grace."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams)
        first = place.workers[await place.start()]
        long = await place.begin(seconds, keys=8)
        first.fall_silent()
        await place.start()
        await trio.sleep(0.4)
        if moment == "before":
            first.drain(trio.current_time() + grace_s)
        first.decided = trio.Event()
        first.disconnect()
        await trio.sleep(0.01)
        if moment == "attaching":
            await first.decided.wait()
        began = trio.current_time()
        first.drain(began + grace_s)
        assert await place.finish(long) == [1] * 8
        await teams.eventually(lambda: first.has_ended)
        assert trio.current_time() < began + seconds + 1

    simulated()(scenario)()


@pytest.mark.parametrize("fault", ["power_loss", "isolate"])
def test_a_drain_outlasts_the_loss_of_its_node(fault: str) -> None:
    """The attempts end long before the worker notices that. A cut-off node starts further ones."""

    async def scenario(teams: Teams) -> None:
        place, cluster = Workplace(teams), teams.cluster
        node, *others = sorted(cluster.names, key=lambda name: name == cluster.leader)
        teams.admin = await teams.connect(await teams.token("other", "admin"), others[0])
        worker = place.workers[await place.start(node)]
        sent = await place.begin(0.5)
        sent += [await teams.admin.publish("work", 0.01, key="long0") for _ in range(8)]
        await trio.sleep(0.1)
        if fault == "isolate":
            cluster.partition(node, others)
            await teams.eventually(lambda: all(map(place.runs_of, sent)))
        else:
            cluster.power_loss(node)
        worker.drain()
        await teams.eventually(lambda: worker.has_ended)
        await place.start(others[0])
        assert await place.finish(sent) == [1] * 12
        cluster.heal()

    simulated(nodes=3)(scenario)()


@simulated()
async def test_a_drain_without_a_session_starts_nothing(teams: Teams) -> None:
    """The next worker gets the later events of its keys."""
    place = Workplace(teams)
    worker = place.workers[await place.start()]
    worker.fall_silent()
    sent = await place.begin(0.1)
    sent += [await teams.admin.publish("work", 0, key=f"long{n}") for n in range(4)]
    await trio.sleep(0.2)
    worker.disconnect()
    await trio.sleep(0.01)
    started = len(place.runs)
    worker.drain()
    await teams.eventually(lambda: worker.has_ended)
    assert len(place.runs) == started
    await place.start()
    assert await place.finish(sent) == [1] * 8


@pytest.mark.parametrize(("outage_s", "wait_s"), [(0.5, REPORT_WAIT_S), (10, 0)])
def test_a_drain_waits_only_briefly_for_a_node(outage_s: float, wait_s: float) -> None:
    """The worker has outcomes that may not be committed, and much of its grace is left."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams)
        host = await place.start()
        await place.finish(await place.begin(0))
        worker = place.workers[host]
        teams.cluster.crash("a")
        await trio.sleep(outage_s)
        worker.drain(trio.current_time() + 30)
        await trio.sleep(wait_s + 0.3)
        assert worker.has_ended

    simulated()(scenario)()


@pytest.mark.parametrize("is_erased", [True, pytest.param(False, marks=FULL)])
def test_a_key_is_held_although_its_owner_does_not_get_the_running_event(is_erased: bool) -> None:
    """The filter excludes it since its erasure, or the log's cap has removed it."""

    async def scenario(teams: Teams) -> None:
        place = Workplace(teams, filter='data.payload == "12" || data.payload == "0"')
        old = place.workers[await place.start()]
        running = await place.begin(12, keys=1)
        if is_erased:
            await teams.admin.request("erasure.start", [None, *running])
        else:
            await teams.admin.request("retention.cap", [5])
            for _ in range(20):
                await teams.admin.publish("noise", 0)
        await trio.sleep(8)
        await place.start()
        old.drain()
        await trio.sleep(0.5)
        await place.begin(0, keys=1, prefix="other")
        later = await place.begin(0, keys=1)
        assert await place.finish(later) == [1]
        assert not is_erased or len(teams.cluster.events("done")) == 3

    simulated()(scenario)()


@FULL
@simulated()
async def test_a_worker_whose_slots_are_overdue_loses_its_other_keys(teams: Teams) -> None:
    """Nothing can interrupt a sync hook in `hook_worker`."""
    place = Workplace(teams, concurrency=1, timeout="1s")
    await place.start()
    await place.start()
    stuck = await place.begin(6, keys=1)
    await trio.sleep(1)
    assert await place.time_calls() < 2
    assert await place.finish(stuck) == [1]


@FULL
@simulated(nodes=3)
async def test_idle_members_declare_nothing(teams: Teams) -> None:
    """A lost node adds no periodic write either."""
    place, cluster = Workplace(teams), teams.cluster
    lost, other = (name for name in cluster.names if name != cluster.leader)
    await place.start(lost)
    await place.start(other)
    machine = cluster._run.machines[cluster.leader].node.machine
    counts = []
    for is_down in (False, True):
        if is_down:
            cluster.crash(lost)
        await trio.sleep(12)
        version, index = assignments_version(machine.connection), machine.applied_index
        await trio.sleep(10)
        assert assignments_version(machine.connection) == version
        counts.append(machine.applied_index - index)
    assert counts[1] <= counts[0] + 1
