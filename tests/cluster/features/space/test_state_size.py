"""The size of the state is announced before it exceeds what is supported."""

import re
import tomllib
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random
from urllib.request import urlopen

import pytest

from cluster.core.machine import state
from cluster.features.space import parts, state_size
from simulation.node.world import World
from tests.harness.cli_node import run, running_node
from tests.harness.paths import ROOT
from tests.harness.waiting import until_sync
from tests.simulation.scripted import Scripted, until
from tremula.client.blocking import open_client


@pytest.mark.slow
def test_the_largest_part_is_reported_until_its_remedy_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Free pages do not count, so the warning ends without a defragmentation."""
    monkeypatch.setattr(state_size, "WARNING_BYTES", 3_000_000)
    with running_node(tmp_path) as endpoint, open_client(endpoint) as client:
        http = tomllib.loads((tmp_path / "node.toml").read_text())["listen"]["http"]

        def warnings() -> list[dict[str, str]]:
            doctor = run("doctor", "--json", "-e", endpoint)
            assert doctor.code == 0
            found = doctor.json["findings"]
            return [f for f in found if (f["check"], f["level"]) == ("state", "warning")]

        def events_bytes() -> float:
            with urlopen(f"http://{http}/metrics", timeout=20) as response:
                found = re.search(rb'_part_bytes{part="events"} (\S+)', response.read())
            return float(found[1]) if found else 0

        assert warnings() == []
        client.request("job.submit", ["mail", "send", bytes(100_000)])
        for _ in range(10):
            client.request("publish", ["logs.app", None, bytes(300_000)])
        until_sync(lambda: events_bytes() == pytest.approx(3_000_000, rel=0.1))
        (warning,) = until_sync(warnings)
        assert "of the supported 5 GB; its largest part is events, with about" in warning["detail"]
        assert "cluster retention cap --max-bytes" in warning["remedy"]
        assert run("retention", "cap", "--max-bytes", "1MiB", "-e", endpoint).code == 0
        until_sync(lambda: not warnings())


@pytest.mark.slow
def test_a_node_without_file_descriptors_estimates_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """The estimate needs a connection of its own, and its failure must not stop the node."""
    monkeypatch.setattr(state_size, "FAILURE_PAUSE_S", 3.0)

    async def script(world: World) -> None:
        node = world.machines["a"].node
        assert node is not None
        await until(node.has_caught_up)

        def has_parts() -> bool:
            families = {family.name: family.samples for family in node.metrics.collect()}
            return bool(families["tremula_state_part_bytes"])

        world.stage.no_files("a", True)
        assert not has_parts()
        await until(lambda: "were not measured" in world.machines["a"].log.getvalue())
        world.stage.no_files("a", False)
        await until(has_parts)

    Scripted(script).run()


def test_a_sample_of_the_pages_estimates_each_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows of all sizes, in tables with and without row ids, count with their indexes."""
    monkeypatch.setattr(parts, "SAMPLED_LEAVES", (64,))
    random = Random(1)
    rows = {
        "kv VALUES(NULL, 'key/' || ?1, 1, 1, 1, NULL, zeroblob(?2))": (10_000, 200),
        "event_batches VALUES(?1, 1, 1, 1, zeroblob(?2))": (600, 10_000),
        "dead_letter_failures VALUES(1, ?1, zeroblob(?2))": (600, 3_000),
        "workflow_signals VALUES(1, ?1, 'paid', zeroblob(?2))": (3, 500_000),
    }
    with closing(state.open_state(tmp_path / "state.db")) as connection:
        with connection:
            for row, (count, size_max) in rows.items():
                values = [(number, random.randrange(size_max)) for number in range(count)]
                connection.executemany(f"INSERT INTO {row}", values)
        state.checkpoint(connection)
        exact: Counter[str] = Counter()
        for table, size in connection.execute(
            "SELECT tbl_name, pgsize FROM dbstat JOIN sqlite_schema USING (name)"
        ):
            exact[parts.part_of(table)] += size
        estimated, used_bytes = parts.estimate_parts(connection)
        size, free = state.sizes(connection)
    assert used_bytes == size - free
    assert estimated == pytest.approx(dict(exact), rel=0.15)
    assert estimated["workflows"] == exact["workflows"] > 100_000  # few leaves are all read


def test_rare_huge_rows_cause_a_larger_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first sample misses them, and so does not add up to the size of the file."""
    monkeypatch.setattr(parts, "SAMPLED_LEAVES", (4, 256))
    rows = [(number, 2_000_000 if number == 0 else 100) for number in range(2_000)]
    with closing(state.open_state(tmp_path / "state.db")) as connection:
        with connection:
            connection.executemany("INSERT INTO job_contents VALUES(?, zeroblob(?))", rows)
        state.checkpoint(connection)
        assert parts.estimate_parts(connection).parts["jobs"] > 2_000_000


def test_every_part_has_a_remedy() -> None:
    """Its commands exist."""
    assert state_size.REMEDIES.keys() == {*parts.PARTS, parts.OTHER}
    reference = (ROOT / "docs/reference/cli.md").read_text()
    named = re.findall(r"`(cluster(?: [a-z][a-z-]*)+)", " ".join(state_size.REMEDIES.values()))
    assert [command for command in named if f"`{command}" not in reference] == []


def test_the_alert_fires_with_the_warning() -> None:
    """Both have the same threshold."""
    rules = (ROOT / "configs/monitoring/alerts.yml").read_text()
    assert f"tremula_state_free_bytes) >= {state_size.WARNING_BYTES}\n" in rules
