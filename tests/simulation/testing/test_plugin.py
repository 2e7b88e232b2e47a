"""The pytest plugin for users' hooks: the bugs it finds, its messages, and its determinism."""

import importlib
import os
import re
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import ModuleType

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster, expectations
from tests.harness.paths import ROOT
from tests.harness.pytest_process import run_pytest
from tests.simulation.testing import remembering_hooks
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

EXAMPLES = ROOT / "docs" / "examples"
BUGGY, FIXED = "test_each_order_is_charged_once", "test_each_order_is_charged_once_when_fixed"

Scenario = Callable[[Cluster], Awaitable[None]]


def play(scenario: Scenario, outside: dict[str, object], seed: int = 1, nodes: int = 3) -> None:
    SimulatedCluster(seed).run(
        scenario, hooks=[remembering_hooks], outside=outside, nodes=nodes, within_s=120
    )


def nothing(*arguments: object) -> None:
    """Accept any external call and do nothing."""


QUIET: dict[str, object] = {"deliver": nothing, "call": nothing}


# --- the worked example ---


@pytest.mark.slow
@pytest.mark.costly
def test_the_example_is_found_and_replays_from_the_printed_line() -> None:
    """The default seeds find the bug, and the printed command replays the same run under a
    different hash seed."""
    code, output = run_pytest(EXAMPLES, f"test_payments.py::{BUGGY}")
    assert code == 1, output
    seed = re.search(r"simulated cluster, seed (\d+)", output)
    replay = re.search(r"^replay: pytest (.+)$", output, re.MULTILINE)
    assert seed is not None
    assert replay is not None
    assert replay[1] == f"test_payments.py::{BUGGY} --tremula-seed {seed[1]}"
    assert "duplicated: 2 times 'order-" in output
    again_code, again = run_pytest(EXAMPLES, *replay[1].split(), hash_seed="4711")
    assert again_code == 1
    assert _failure_report(again) == _failure_report(output)
    assert "1 failed" in again


@pytest.mark.slow
@pytest.mark.costly
def test_the_fixed_example_passes_under_seeds_that_break_the_other() -> None:
    """The idempotency key fixes the example."""
    code, output = run_pytest(EXAMPLES, f"test_payments.py::{FIXED}", "--tremula-seeds", "3:9")
    assert code == 0, output
    assert "6 passed" in output


def _failure_report(output: str) -> list[str]:
    """Return the failure and the story of the run, without pytest's own output."""
    lines = output.splitlines()
    errors = [line for line in lines if line.startswith("E  ")]
    begin = next(n for n, line in enumerate(lines) if "simulated cluster, seed" in line)
    end = next(n for n, line in enumerate(lines) if line.startswith("replay: "))
    return errors + lines[begin : end + 1]


# --- user errors ---


@pytest.mark.slow
def test_bad_options_are_named(tmp_path: Path) -> None:
    """An invalid seed is a usage error that says what is expected."""
    code, output = run_pytest(tmp_path, "--tremula-seeds", "many")
    assert code == 4
    assert "how many seeds, as in 50, or which, as in 100:150 (without 150), not 'many'" in output
    code, output = run_pytest(tmp_path, "--tremula-seed", "-3")
    assert code == 4
    assert "a seed is a whole number from 0 on" in output


@pytest.mark.slow
@pytest.mark.costly
def test_folders_of_the_user_may_have_the_names_of_our_packages(tmp_path: Path) -> None:
    """The plugin loads in every pytest run, so it must not shadow a user's `simulation` package.

    The hooks under test may be in a package named `hooks`.
    """
    for name in ("simulation", "hooks", "cluster"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("MINE = 1")
    (tmp_path / "simulation" / "model.py").write_text("SPEED = 7")
    (tmp_path / "hooks" / "mine.py").write_text(
        "from tremula import hook, put\n"
        "from cluster import MINE\n"
        "@hook('orders.created')\n"
        "async def note(context):\n"
        "    return [put('noted', str(MINE))]\n"
    )
    (tmp_path / "test_it.py").write_text(
        "from simulation.model import SPEED\n"
        "from tremula.testing import Cluster\n"
        "async def scenario(cluster: Cluster):\n"
        "    async with cluster.client() as client:\n"
        "        await client.publish('orders.created', b'')\n"
        "        await cluster.settle()\n"
        "        return (await client.get('noted')).value\n"
        "def test_it(simulated_cluster):\n"
        "    assert SPEED == 7\n"
        "    assert simulated_cluster.run(scenario, hooks=['hooks.mine']) == b'1'\n"
    )
    code, output = run_pytest(tmp_path, "--tremula-seeds", "1")
    assert code == 0, output


@pytest.mark.slow
def test_the_plugin_is_found_under_its_earlier_name(tmp_path: Path) -> None:
    """A configuration that uses the plugin's old module name still works."""
    code, output = run_pytest(tmp_path, "--fixtures", plugin="simulation.pytest_plugin")
    assert code == 0, output
    assert "simulated_cluster" in output


@pytest.mark.slow
@pytest.mark.costly
def test_other_parameters_stay_in_the_replay_line(tmp_path: Path) -> None:
    """The replay command includes the test's own parameters, and other parameters still pass."""
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "@pytest.mark.parametrize('size', [1, 2])\n"
        "def test_it(simulated_cluster, size):\n"
        "    assert size == 1\n"
    )
    code, output = run_pytest(tmp_path, "--tremula-seeds", "3")
    assert code == 1
    assert "1 failed, 3 passed, 2 skipped" in output
    assert "replay: pytest 'test_it.py::test_it[2-seed0]' --tremula-seed 0" in output or (
        "replay: pytest 'test_it.py::test_it[seed0-2]' --tremula-seed 0" in output
    )


@pytest.mark.slow
@pytest.mark.costly
def test_seeds_are_spread_over_workers(tmp_path: Path) -> None:
    """With pytest-xdist each seed is still a test, and a failure prints its replay command."""
    (tmp_path / "test_it.py").write_text(
        "def test_it(simulated_cluster):\n    assert simulated_cluster.seed != 2\n"
    )
    code, output = run_pytest(tmp_path, "--tremula-seeds", "4", "--tremula-all-seeds", "-n", "2")
    assert code == 1
    assert "1 failed, 3 passed" in output
    assert "replay: pytest test_it.py::test_it --tremula-seed 2" in output


@pytest.mark.slow
def test_unknown_name_gets_a_suggestion() -> None:
    """An unknown node, handler, fault or external function gets a suggestion."""

    async def scenario(cluster: Cluster) -> None:
        with pytest.raises(ValueError, match=r'no node has the name "osla" \(did you mean "oslo"'):
            cluster.crash("osla")
        with pytest.raises(ValueError, match=r'did you mean "announce"'):
            cluster.attempts("anounce")
        with pytest.raises(ValueError, match=r'did you mean "deliver"'):
            cluster.crash_at("delivr")
        with pytest.raises(ValueError, match=r'did you mean "isolate"'):
            async with cluster.chaos(kinds=["isolat"]):
                pass
        with pytest.raises(ValueError, match="two or more sides"):
            cluster.partition("oslo")

    SimulatedCluster(1).run(
        scenario, hooks=[remembering_hooks], outside=QUIET, nodes=["oslo", "paris", "rome"]
    )


@pytest.mark.parametrize(
    ("hooks", "outside", "message"),
    [
        ([os], {}, "module os has no function with @hook"),
        ([nothing], {}, "nothing is not a function with @hook"),
        (remembering_hooks, {}, r"as in hooks=\[tests.simulation.testing.remembering_hooks\]"),
        ([remembering_hooks], {"delver": nothing}, r'did you mean "deliver"'),
        ([hook("hooks.kv.*", timeout="0ms")(lambda context: None)], {}, "timeout"),
    ],
)
def test_bad_hooks_are_refused_before_the_run(
    hooks: list[object], outside: dict[str, object], message: str
) -> None:
    """Invalid hooks raise a clear error before anything runs."""

    async def scenario(cluster: Cluster) -> None:
        raise AssertionError("nothing runs")

    with pytest.raises((TypeError, ValueError), match=message):
        SimulatedCluster(1).run(scenario, hooks=hooks, outside=outside)  # type: ignore[arg-type]


def test_a_scenario_is_an_async_function() -> None:
    """A sync function is rejected, because it would do nothing."""
    with pytest.raises(TypeError, match="an async function"):
        SimulatedCluster(1).run(nothing, hooks=[remembering_hooks])  # type: ignore[arg-type]


async def test_async_test_is_rejected() -> None:
    """An async test is rejected, because trio runs cannot be nested."""

    async def scenario(cluster: Cluster) -> None:
        pass

    with pytest.raises(RuntimeError, match="def, not async def"):
        SimulatedCluster(1).run(scenario, hooks=[remembering_hooks])


# --- what a scenario sees ---


@pytest.mark.slow
def test_handler_state_is_reset_on_restart() -> None:
    """Every start of a node gets freshly imported hook modules."""
    delivered: list[tuple[str, int]] = []

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for number in range(4):
                await client.publish("parcels.sent", b"", key="one")
                await cluster.eventually(lambda n=number: len(delivered) > n)  # type: ignore[misc]
            cluster.crash(*cluster.names)
            cluster.restart(*cluster.names)
            await cluster.wait_leader()
            await client.publish("parcels.sent", b"", key="one")
        await cluster.settle()

    play(scenario, {**QUIET, "deliver": lambda *parcel: delivered.append(parcel)})
    assert [before for _, before in delivered[:4]] == [1, 2, 3, 4]
    assert delivered[4] == ("one", 1)
    assert remembering_hooks.seen == []


@pytest.mark.slow
def test_imported_modules_can_be_reloaded_per_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Imported modules are shared by all nodes unless they are listed in `reload`."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").write_text("")
    (tmp_path / "shop" / "cache.py").write_text("seen = []\n")
    (tmp_path / "shop" / "hooks.py").write_text(
        "from tremula import hook\n"
        "from shop import cache\n"
        "def tell(count): pass\n"
        "@hook('t', start='earliest')\n"
        "async def count(context):\n"
        "    cache.seen.append(context.key)\n"
        "    tell(len(cache.seen))\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    cache = importlib.import_module("shop.cache")

    def counts(*reload: ModuleType) -> list[int]:
        reported: list[int] = []

        async def scenario(cluster: Cluster) -> None:
            async with cluster.client() as client:
                await client.publish("t", b"")
                await cluster.settle()
                cluster.crash("a")
                cluster.restart("a")
                await client.publish("t", b"")
            await cluster.settle()

        hooks, outside = ["shop.hooks"], {"tell": reported.append}
        SimulatedCluster(1).run(scenario, hooks=hooks, outside=outside, nodes=1, reload=reload)
        return reported

    assert counts() == [1, 2]
    assert counts(cache) == [1, 1]
    assert sys.modules["shop.cache"] is cache


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("name", ["deliver", "call"])
def test_crash_after_an_external_call_repeats_it(name: str) -> None:
    """A crash just after an external call, sync or async, makes the call happen twice."""
    parcels: list[str] = []

    async def take(parcel: str) -> None:
        parcels.append(parcel)

    def take_now(parcel: str, seen_before: int) -> None:
        parcels.append(parcel)

    topic = {"deliver": "parcels.sent", "call": "parcels.announced"}[name]

    async def scenario(cluster: Cluster) -> None:
        cluster.crash_at(name, when="before")
        async with cluster.client() as client:
            await client.publish(topic, b"", key="p")
            await cluster.eventually(lambda: len(cluster.attempts()) == 1)
            await cluster.settle()
            assert parcels == ["p"]
            cluster.assert_exactly_once(topic, parcels)
            cluster.crash_at(name)
            await client.publish(topic, b"", key="q")
            await cluster.eventually(lambda: parcels.count("q") == 1)
            await cluster.settle()
        assert parcels == ["p", "q", "q"]
        with pytest.raises(AssertionError, match=r"2 times 'q' \(revision \d+\)") as caught:
            cluster.assert_exactly_once(topic, parcels)
        assert re.search(r"attempt 1 on \w: \w crashed during it", str(caught.value))

    play(scenario, {**QUIET, "call": take, "deliver": take_now})


@pytest.mark.slow
def test_assertion_in_a_fake_ends_the_run() -> None:
    """An AssertionError in a fake fails the test instead of being retried."""

    def refuse(*arguments: object) -> None:
        raise AssertionError("the bank is closed")

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("parcels.sent", b"", key="p")
        await cluster.sleep(10)

    with pytest.raises(AssertionError, match="the bank is closed"):
        play(scenario, {**QUIET, "deliver": refuse})


def test_a_partition_leaves_the_majority_at_work_until_it_is_healed() -> None:
    """When the leader is partitioned off, another takes over and the cluster converges."""
    found: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        old = cluster.leader
        cluster.partition(old, [name for name in cluster.names if name != old])
        async with cluster.client() as client:
            await cluster.eventually(lambda: cluster.leader != old)
            await client.publish("parcels.sent", b"", key="p")
        cluster.freeze(cluster.leader, 1.0)
        await cluster.settle()
        found.extend(event.topic for event in cluster.events("parcels.*"))

    play(scenario, QUIET)
    assert found == ["parcels.sent"]


@pytest.mark.slow
def test_a_handler_that_gives_up_leaves_a_dead_letter() -> None:
    """A failed event counts as finished, and its dead letter has the error."""
    letters: list[dict[int, str]] = []

    def busy(parcel: str) -> None:
        raise OSError("line is busy")

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("parcels.announced", b"", key="p")
        await cluster.settle()
        letters.append(cluster.dead_letters("announce"))
        assert [attempt.number for attempt in cluster.attempts("announce")] == [1, 2]

    play(scenario, {**QUIET, "call": busy})
    assert ["line is busy" in error for error in letters[0].values()] == [True]


@pytest.mark.slow
def test_functions_of_the_test_itself_can_be_hooks() -> None:
    """Hooks defined in the test are shared by all nodes."""
    keys: list[str | None] = []

    @hook("hooks.kv.write_committed")
    async def note(context: HookContext) -> None:
        keys.append(context.key)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("one", b"1")
            await client.put("two", b"2")
        await cluster.settle()
        cluster.assert_exactly_once("hooks.kv.write_committed", keys)

    SimulatedCluster(3).run(scenario, hooks=[note], nodes=1)
    assert sorted(map(str, keys)) == ["one", "two"]


@pytest.mark.slow
def test_time_is_virtual_and_bounded() -> None:
    """A scenario fails at its virtual deadline, and `eventually` reports what it waited for."""

    async def waits(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("parcels.sent", b"", key="p")

        async def never() -> bool:
            return False

        for condition in (lambda: False, never):
            with pytest.raises(AssertionError, match="not within 2 virtual s: pigs fly"):
                await cluster.eventually(condition, 2.0, "pigs fly")
        with pytest.raises(AssertionError, match=r'no event on "parcels\.snt" was committed \(did'):
            cluster.assert_exactly_once("parcels.snt", [])
        await trio.sleep_forever()

    with pytest.raises(AssertionError, match="did not finish within 120 virtual s"):
        play(waits, QUIET, nodes=1)


@pytest.mark.slow
@pytest.mark.costly
def test_the_same_seed_is_the_same_story() -> None:
    """A seed gives the same run every time in one process, and another seed gives another."""

    def story(seed: int) -> list[str]:
        simulated = SimulatedCluster(seed)

        async def scenario(cluster: Cluster) -> None:
            async with cluster.chaos(seconds=2, rate=2.0), cluster.client() as client:
                for number in range(5):
                    await client.publish("parcels.sent", b"", key=str(number))
            await cluster.settle()

        simulated.run(scenario, hooks=[remembering_hooks], outside=QUIET)
        return simulated.story()

    assert story(7) == story(7)
    assert story(7) != story(8)


# --- assertion messages ---


def event(revision: int, key: str) -> Event:
    return Event(revision, "t", key, (), None, None, None, 0, None, 0, revision, 0, 1)


LOG = [event(5, "a"), event(6, "b"), event(7, "a"), event(9, "c")]


def test_exactly_once_lists_missing_repeated_and_unknown() -> None:
    """The message includes revisions and attempts."""
    output = expectations.exactly_once_problem(
        "t", LOG, ["a", "a", "a", "b", "z"], lambda e: e.key, lambda e: [f"tried {e.revision}"]
    )
    assert output is not None
    assert output.splitlines() == [
        "of 4 events on t, each expected exactly once: 1 missing, 1 duplicated, 1 unexpected",
        "  missing: never 'c' (revision 9)",
        "    tried 9",
        "  duplicated: 3 times instead of 2 times 'a' (revisions 5, 7)",
        "    tried 5",
        "    tried 7",
        "  unexpected: 1 x 'z', of no event",
    ]
    assert (
        expectations.exactly_once_problem(
            "t", LOG, [9, 7, 6, 5], lambda e: e.revision, lambda e: []
        )
        is None
    )


def test_order_is_per_key_unless_asked_otherwise() -> None:
    """Only the first occurrence of a repeated event counts for ordering."""
    of = expectations.identify("revision", "")
    assert expectations.order_problem("t", LOG, [9, 5, 6, 7, 5], of, per_key=True) is None
    output = expectations.order_problem("t", LOG, [7, 5, 6, 9], of, per_key=True)
    assert output == (
        "of 4 events on t, expected in order per key: 1 out of order\n"
        "  out of order: key 'a': 5 (revision 5) came after 7 (revision 7)"
    )
    assert expectations.order_problem("t", LOG, [6, 5, 7, 9], of, per_key=False) is not None
    with pytest.raises(ValueError, match="revisions 5 and 7 are both 'a'"):
        expectations.order_problem("t", LOG, ["a"], lambda e: e.key, per_key=True)
    with pytest.raises(ValueError, match="by='kee'"):
        expectations.identify("kee", "")  # type: ignore[arg-type]
