"""The project's settings have safe defaults, and none selects the behaviour of a release."""

import logging
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.harness.cli_node import run
from tremula import HazardError
from tremula.runtime import project
from tremula.testing import LocalCluster
from tremula.values import hazards

NODE = '[node]\nname = "a"\ndata_dir = "data"\n'
MODULE = """
from tremula import hook
from tremula.runtime import project

@hook("settings.asked")
def settings(context):
    return [project.setting("keep_runs"), project.setting("keep_jobs")]
"""


@pytest.mark.parametrize(
    ("name", "default", "other"),
    [
        ("retry_after_cleanup", "false", "true"),
        ("async_concurrency", "100", "7"),
        ("local_reads", "true", "false"),
        ("keep_runs", "30d", "7d"),
        ("keep_jobs", "1d", "5m"),
    ],
)
def test_a_variable_wins_over_the_default(name: str, default: str, other: str) -> None:
    """An empty variable counts as unset."""
    variable = project.SETTINGS[name].variable
    assert project.setting(name, {}) == default
    assert project.setting(name, {variable: ""}) == default
    assert project.setting(name, {variable: other}) == other


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("TREMULA_DEFAULTS", "0.8", '"0.9"'),
        ("TREMULA_RUNTIME", "guessed", '"declared"'),
        ("TREMULA_STRICT", "off", '"true" or "false"'),
        ("TREMULA_ASYNC_CONCURRENCY", "0", "a number from 1 to"),
        ("TREMULA_ASYNC_CONCURRENCY", "many", "a number from 1 to"),
    ],
)
def test_a_wrong_variable_is_refused(
    variable: str, value: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message names the variable and its values."""
    monkeypatch.setenv(variable, value)
    with pytest.raises(ValueError, match=f"{variable}: expected {expected}"):
        project.check_settings()


@pytest.mark.parametrize("strict", ["", "true", "0.9", "false"])
def test_only_strict_false_lets_a_hazard_pass(
    strict: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It is logged either way."""
    monkeypatch.setenv("TREMULA_STRICT", strict)
    with nullcontext() if strict == "false" else pytest.raises(HazardError):
        hazards.report("blind_write", f"under {strict!r}")
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


@pytest.mark.parametrize("at_the_top", [False, True])
@pytest.mark.parametrize(
    ("line", "code"),
    [
        ('defaults = "0.9"', 0),
        ('runtime = "declared"', 0),
        ('strict = "0.9"', 0),
        ("strict = true", 0),
        ("strict = false", 0),
        ('defaults = "0.8"', 2),
        ('runtime = "guessed"', 2),
        ("strict = 0.9", 2),
    ],
)
def test_a_file_cannot_ask_for_another_behaviour(
    tmp_path: Path, line: str, code: int, at_the_top: bool
) -> None:
    """The values that describe today's behaviour are valid."""
    file = tmp_path / "node.toml"
    file.write_text(f"{line}\n{NODE}" if at_the_top else f"{NODE}[hooks]\n{line}\n")
    assert run("config", "check", str(file)).code == code


@pytest.mark.slow
def test_a_node_passes_them_to_its_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The configuration of a `LocalCluster` also applies to the test's process, while it runs."""
    (tmp_path / "settings_hook.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    with LocalCluster(hooks=["settings_hook"], config='[hooks]\nkeep_runs = "7d"\n') as cluster:
        assert cluster.client.call("settings", timeout="90s") == ["7d", "1d"]
        assert project.setting("keep_runs") == "7d"
    assert project.setting("keep_runs") == "30d"
