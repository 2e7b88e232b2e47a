"""Whole nodes find a lost write by comparing their rows, and a repair costs no quorum."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import pytest
import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState
from cluster.core.node import doctor
from cluster.core.node.node import Node
from cluster.core.node.repair_scheduler import RepairScheduler
from cluster.core.raft.messages import Message
from cluster.core.raft.snapshot import UNCONFIRMED_NOTE
from cluster.core.storage import comparison, repairs
from cluster.core.storage.damaged_peers import DamagedPeers
from cluster.core.storage.storage import Disputed
from simulation.node.sqlite_disk import WriteFault
from simulation.node.world import World
from tests.cluster.core.storage.damage import malform_event
from tests.simulation.mutants.mutant import Plant, edit
from tests.simulation.scripted import Script, Scripted, leader, until
from tremula.client import TrioClient

pytestmark = pytest.mark.slow
PAGE = b"\xa1" * (state.PAGE_BYTES - 16)


def node_of(world: World, name: str) -> Node:
    node = world.machines[name].node
    assert node is not None
    return node


def folder_of(world: World, name: str) -> Path:
    return world.site.folder / name / "data"


def has(world: World, name: str, condition: Callable[[Node], object]) -> bool:
    node = world.machines[name].node
    return node is not None and bool(condition(node))


async def ready(world: World, *names: str) -> None:
    for name in names:
        await until(partial(has, world, name, lambda node: node.readiness_problem() is None))


async def followers(world: World) -> list[str]:
    await ready(world, "a", "b", "c")
    return sorted(set("abc") - {await leader(world)})


def change_row(world: World, name: str) -> None:
    """Change a row that no entry reads, and leave all checksums valid."""
    machine = node_of(world, name).machine
    machine.commit()
    world.machines[name].is_damaged = True
    machine.connection.execute("INSERT INTO authors VALUES('test', ?, NULL, 0)", (name,))


async def repaired(world: World, name: str) -> None:
    await until(partial(has, world, name, lambda node: node.repair.repaired))
    await ready(world, name)


async def findings(world: World, name: str) -> str:
    found = await doctor.findings(node_of(world, name))
    return " ".join(f"{f['level']}: {f['detail']}" for f in found if f["check"] == "damage")


async def take_snapshot(world: World, name: str) -> bool:
    storage = node_of(world, name).storage
    assert storage is not None
    snapshot = await storage.take_snapshot(storage.snapshot_path())
    snapshot.close()
    return snapshot.is_confirmed


@pytest.mark.parametrize(("role", "kind"), [("leader", "lost"), ("follower", "misplaced")])
def test_the_background_check_repairs_a_node(
    role: str, kind: Literal["lost", "misplaced"], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It goes slice by slice. The node keeps its identity and the damaged file."""
    monkeypatch.setattr(comparison, "PASS_EVERY_S", 1.0)
    monkeypatch.setattr(comparison, "SLICE_EVERY_S", 0.5)
    monkeypatch.setattr(comparison, "SLICE_BYTES", 30_000)

    async def script(world: World) -> None:
        name = (await followers(world))[0] if role == "follower" else await leader(world)
        await ready(world, name)
        before = node_of(world, name)
        world.machines[name].damage_state(WriteFault(kind, "state.db", PAGE))
        async with world.open_client(1_730, world.fork_random()) as client:
            await client.put("unread", PAGE * 4)
        await repaired(world, name)
        node = node_of(world, name)
        assert node.uid == before.uid
        assert node.raft_log.last.index >= before.raft_log.last.index
        assert node.raft_log.term >= before.raft_log.term
        assert (folder_of(world, name) / repairs.KEPT).exists()
        assert "warning: its state was repaired from" in await findings(world, name)
        events = world.archive.events
        await until(lambda: any(e.topic == "hooks.system.state_repaired" for e in events))
        await until(lambda: node.comparisons.agreed_at is not None)

    Scripted(script).run()


def test_a_damaged_leader_sends_no_snapshot() -> None:
    """The copy is compared before it is used, and its node then repairs itself."""

    async def script(world: World) -> None:
        follower, _ = await followers(world)
        name = await leader(world)
        assert await take_snapshot(world, follower)
        change_row(world, name)
        with pytest.raises(Exception, match="differs from that of"):
            await take_snapshot(world, name)
        await repaired(world, name)

    Scripted(script).run()


def test_nothing_changes_without_a_majority() -> None:
    """Two nodes that differ keep serving and refuse backups, until the third decides."""

    async def script(world: World) -> None:
        damaged, absent = await followers(world)
        name = await leader(world)
        world.machines[absent].crash()
        await trio.sleep(1)
        change_row(world, damaged)
        with pytest.raises(Disputed):
            await take_snapshot(world, name)
        for each in (name, damaged):
            assert "problem: its state differs" in await findings(world, each)
            assert not (folder_of(world, each) / "damaged").exists()
        scan = await doctor.scan(node_of(world, name), "test")
        assert scan["problems"] == [f"its state differs from that of {damaged}"]
        world.machines[absent].start()
        await ready(world, absent)
        await doctor.scan(node_of(world, name), "test")
        await repaired(world, damaged)
        assert "problem" not in await findings(world, name)

    Scripted(script).run()


def test_a_node_without_peers_checks_its_events() -> None:
    """No comparison can find a malformed event then. It does not explain an unrelated error."""

    async def script(world: World) -> None:
        name, other = await followers(world)
        absent = other, await leader(world)
        await write(world)
        await trio.sleep(1)
        for each in absent:
            world.machines[each].crash()
        await trio.sleep(1)
        node = node_of(world, name)
        node.machine.commit()
        world.machines[name].is_damaged = True
        problem = malform_event(node.machine.connection, 1)
        assert node.repair.explain(KeyError("a bug")) is None
        with pytest.raises(CorruptState, match=problem):
            await take_snapshot(world, name)
        (found,) = (await doctor.scan(node, "test"))["problems"]
        assert problem in found
        for each in absent:
            world.machines[each].start()
        await repaired(world, name)

    Scripted(script).run()


def test_a_copy_that_was_not_confirmed_outvotes_nobody() -> None:
    """Otherwise a damaged node and the receiver of its snapshot would overwrite the intact one."""

    async def script(world: World) -> None:
        copy, intact = await followers(world)
        name = await leader(world)
        log = node_of(world, copy).raft_log
        log.set_meta(UNCONFIRMED_NOTE, 1)
        change_row(world, intact)  # it cannot tell which side is wrong
        await doctor.scan(node_of(world, name), "test")
        await trio.sleep(1)
        assert "problem: its state differs" in await findings(world, intact)
        world.machines[intact].crash()
        (folder_of(world, intact) / "damaged").touch()  # the operator decides
        world.machines[intact].start()
        await repaired(world, intact)
        await doctor.scan(node_of(world, name), "test")
        await until(lambda: log.get_meta(UNCONFIRMED_NOTE) is None)

    Scripted(script).run()


def run_with_short_logs(script: Script) -> None:
    run = Scripted(script)
    run.options = replace(run.options, compact_entries=20)
    run.run()


async def leave_behind(world: World, name: str, client: TrioClient) -> None:
    """Stop a node, and write until it needs a snapshot."""
    last_index = node_of(world, name).raft_log.last.index
    world.machines[name].crash()
    logs = [node_of(world, other).raft_log for other in "abc" if other != name]
    while any(log.first.index < last_index + 10 for log in logs):
        await client.put("unread", b"")
        await trio.sleep(0.05)


@pytest.mark.parametrize("lost", [None, "leader", "follower"])
def test_writes_do_not_wait_for_the_comparison_of_a_snapshot(lost: str | None) -> None:
    """Its index may commit only with the receiver. A working majority still confirms it."""

    async def script(world: World) -> None:
        other, lagging = await followers(world)
        name = await leader(world)
        survivor, victim = (other, name) if lost == "leader" else (name, other)
        async with world.open_client(1_731, world.fork_random(), first=survivor) as client:
            await leave_behind(world, lagging, client)
            if lost is not None:
                world.machines[victim].crash()
            world.machines[lagging].start()
            await until(partial(has, world, survivor, lambda node: node.core.snapshots_due()))
            await trio.sleep(0.1)
            with trio.fail_after(2):
                await client.put("unread", b"")
            await ready(world, lagging)
        is_confirmed = node_of(world, lagging).raft_log.get_meta(UNCONFIRMED_NOTE) is None
        assert is_confirmed == (lost is None)

    run_with_short_logs(script)


async def keep_writing(client: TrioClient) -> None:
    while True:
        await client.put("unread", b"")
        await trio.sleep(0.15)


def pause_in_next_comparison(world: World, name: str) -> None:
    handlers = node_of(world, name).peering.handlers
    receive = handlers["compare"]

    def pause(sender: str, order: Message) -> None:
        handlers["compare"] = receive
        receive(sender, order)
        world.site.scheduler.stall(name, 2.5)

    handlers["compare"] = pause


def disconnect_before_next_hash(world: World, name: str, witness: str) -> None:
    """Cut the link for 1.5 s, as if the witness were still hashing a large state."""
    handlers, stage = node_of(world, name).peering.handlers, world.stage
    receive = handlers["compare_result"]

    def delay(sender: str, result: Message) -> None:
        if "working" in result:
            return
        handlers["compare_result"] = receive
        for ends in ((name, witness), (witness, name)):
            stage.cut(*ends)
            stage.after(1.5, partial(stage.heal, *ends))
        stage.disconnect(name, witness)
        stage.after(3, partial(receive, sender, result))

    handlers["compare_result"] = delay


@pytest.mark.parametrize("cause", ["pause", "disconnection", "slow disks", "slow witness"])
def test_slow_commits_spread_no_damage(cause: str) -> None:
    """The leader awaits its witness, even if it knows of no difference yet."""

    async def script(world: World) -> None:
        intact, lagging = await followers(world)
        name = await leader(world)
        async with (
            world.open_client(1_731, world.fork_random(), first=name) as client,
            trio.open_nursery() as writers,
        ):
            await leave_behind(world, lagging, client)
            for _ in range(3):
                writers.start_soon(keep_writing, client)
            if cause == "pause":
                pause_in_next_comparison(world, intact)
            elif cause == "disconnection":
                disconnect_before_next_hash(world, name, intact)
            else:
                for fsync_s in (0.1, 0.25, 0.8):
                    for each in (name, intact) if cause == "slow disks" else (intact,):
                        world.stage.slow_disk(each, (fsync_s, 0.0))
                    await trio.sleep(2)
            change_row(world, name)
            world.machines[intact].is_damaged = True  # it cannot tell which side is wrong
            world.machines[lagging].start()
            await until(partial(has, world, name, lambda node: node.comparisons.problem))
            assert node_of(world, lagging).raft_log.get_meta(UNCONFIRMED_NOTE) is None
            writers.cancel_scope.cancel()
        for each in (name, intact):
            world.stage.slow_disk(each, None)
        await restart_marked(world, name)
        await repaired(world, name)

    run_with_short_logs(script)


def test_a_node_that_keeps_being_damaged_waits_for_an_operator() -> None:
    """It changes nothing, and its peers say why. Without its history it is repaired again."""

    async def script(world: World) -> None:
        name, other = await followers(world)
        folder, machine = folder_of(world, name), world.machines[name]
        for _ in range(repairs.RECENT_REPAIRS_MAX):
            repairs.mark_repaired(folder, repairs.Repaired(machine.wall_ms(), "earlier", other))
        change_row(world, name)
        await doctor.scan(node_of(world, other), "test")
        await trio.sleep(3)
        assert "repaired 3 times in a day" in (node_of(world, name).readiness_problem() or "")
        assert f"problem: {name}: the state is damaged" in await findings(world, other)
        assert not (folder / repairs.KEPT).exists()
        machine.crash()
        (folder / repairs.HISTORY).unlink()
        machine.start()
        await repaired(world, name)

    Scripted(script).run()


def test_another_release_is_not_compared() -> None:
    """Its rows may be hashed in another way. The other two still confirm a backup."""

    async def script(world: World) -> None:
        name, _ = await followers(world)
        handlers = node_of(world, name).peering.handlers
        receive = handlers["compare"]
        handlers["compare"] = lambda sender, order: receive(sender, {**order, "release": "9.9"})
        change_row(world, name)
        assert await take_snapshot(world, await leader(world))
        assert not await take_snapshot(world, name)
        assert node_of(world, name).readiness_problem() is None
        node_of(world, name).machine.commit()
        node_of(world, name).machine.connection.execute("DELETE FROM authors WHERE kind = 'test'")

    Scripted(script).run()


async def write(world: World, key: str = "written", value: bytes = b"") -> None:
    async with world.open_client(1_730, world.fork_random()) as client:
        await client.put(key, value, timeout="5s")


async def flip_unread_page(world: World, *names: str) -> None:
    for name in names:
        world.machines[name].damage_state(WriteFault("flipped", "state.db", PAGE))
    await write(world, "unread", PAGE * 4)
    await until(lambda: all(world.machines[name].disk.write_fault is None for name in names))


async def restart_marked(world: World, name: str) -> None:
    machine = world.machines[name]
    machine.crash()
    await machine.wait_exited()
    (folder_of(world, name) / "damaged").touch()
    machine.start()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_node_that_the_quorum_needs_waits_for_its_repair(role: str) -> None:
    """The same process serves until the third node is back."""

    async def script(world: World) -> None:
        follower, absent = await followers(world)
        name = follower if role == "follower" else await leader(world)
        node = node_of(world, name)
        world.machines[absent].crash()
        await flip_unread_page(world, name)
        assert (await doctor.scan(node, "test"))["problems"]
        await trio.sleep(4)
        await write(world)
        assert node_of(world, name) is node, "it has restarted"
        world.machines[absent].start()
        await repaired(world, name)

    Scripted(script).run()


def test_two_damaged_nodes_take_turns() -> None:
    """One of them leads. A majority serves at every moment."""

    async def script(world: World) -> None:
        names = (await followers(world))[0], await leader(world)
        await flip_unread_page(world, *names)
        await doctor.scan(node_of(world, names[1]), "test")
        with trio.fail_after(20):
            while not all(has(world, name, lambda node: node.repair.repaired) for name in names):
                assert any(has(world, name, lambda node: node.core) for name in names), "both left"
                await trio.sleep(0.005)
        await ready(world, *names)

    Scripted(script).run()


def test_a_node_without_a_state_keeps_the_quorum() -> None:
    """Only it has the last write, so it must win the election, and then hand over."""

    async def script(world: World) -> None:
        damaged, lagging = await followers(world)
        absent = await leader(world)
        await trio.sleep(2)  # for a checkpoint
        world.machines[lagging].crash()
        await write(world, "missed")
        world.machines[absent].crash()
        await restart_marked(world, damaged)
        world.machines[lagging].start()
        await until(partial(has, world, lagging, lambda node: node.leader == lagging), "it leads")
        await write(world)
        assert node_of(world, lagging).machine.get("missed") is not None
        await trio.sleep(3)
        assert node_of(world, damaged).repair.damage, "a snapshot was not confirmed"
        world.machines[absent].start()
        await repaired(world, damaged)

    Scripted(script).run()


def test_the_operator_decides_between_three_states() -> None:
    """The first marked node gets no snapshot while the other two differ."""

    async def script(world: World) -> None:
        first, second = (await followers(world))[0], await leader(world)
        change_row(world, first)
        change_row(world, second)
        await restart_marked(world, first)
        await trio.sleep(3)
        assert node_of(world, first).repair.damage
        await restart_marked(world, second)
        await repaired(world, first)
        await repaired(world, second)

    Scripted(script).run()


REPAIR_MUTANTS = [
    (
        edit("a_check_stops_its_node", comparison.Comparisons.report_damage,
             "not isinstance(damage, UnreadablePage)", "True"),
        partial(test_a_node_that_the_quorum_needs_waits_for_its_repair, "follower"), "restarted",
    ),
    (
        edit("no_node_waits_for_its_turn", RepairScheduler.run,
             "not self._has_turn.is_set()", "False"),
        test_two_damaged_nodes_take_turns, "both left",
    ),
    (
        edit("a_damaged_leader_stays", DamagedPeers.hand_over, "not core.is_leader", "True"),
        test_a_node_without_a_state_keeps_the_quorum, "it leads",
    ),
    (
        edit("an_absent_voter_counts_as_damaged", comparison.Comparisons._are_others_damaged,
             "others.issubset(self._damaged_peers.reports())", "True"),
        test_a_node_without_a_state_keeps_the_quorum, "not confirmed",
    ),
]  # fmt: skip


@pytest.mark.full
@pytest.mark.parametrize(("plant", "test", "message"), REPAIR_MUTANTS)
def test_a_bug_in_the_repair_is_caught(
    plant: Plant, test: Callable[[], None], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test of the broken rule fails."""
    plant(monkeypatch)
    with pytest.raises(ExceptionGroup) as raised:
        test()
    assert raised.group_contains(AssertionError, match=message)
