"""`defaults` selects options, and each explicit option wins."""

import logging
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.harness.cli_node import run
from tremula import HazardError
from tremula.defaults import OPTIONS, variable_of
from tremula.runtime import project
from tremula.testing import LocalCluster
from tremula.values import hazards

SELECTED = {"TREMULA_DEFAULTS": "0.9"}
NODE = '[node]\nname = "a"\ndata_dir = "data"\n'
OTHER_VALUES = {
    "runtime": "guessed",
    "strict": "true",
    "retry_after_cleanup": "true",
    "async_concurrency": "7",
    "local_reads": "false",
    "keep_runs": "7d",
    "keep_jobs": "5m",
}
MODULE = """
from tremula import hook
from tremula.runtime import project

@hook("settings.asked")
def settings(context):
    return [project.setting("runtime"), project.setting("strict")]
"""


@pytest.fixture(autouse=True)
def without_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in project.SETTINGS:
        monkeypatch.delenv(variable_of(name), raising=False)


@pytest.mark.parametrize("name", OPTIONS)
def test_an_option_is_explicit_or_selected_or_unset(name: str) -> None:
    """An empty variable counts as unset."""
    variable, other = variable_of(name), OTHER_VALUES[name]
    assert project.setting(name, {}) is None
    assert project.setting(name, SELECTED) == OPTIONS[name].recommended
    assert project.setting(name, {**SELECTED, variable: ""}) == OPTIONS[name].recommended
    assert project.setting(name, {**SELECTED, variable: other}) == other
    assert project.setting(name, {variable: other}) == other


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("TREMULA_DEFAULTS", "0.9.0", '"0.9"'),
        ("TREMULA_DEFAULTS", "true", '"0.9"'),
        ("TREMULA_STRICT", "0.8", '"true" or "false" or "0.9"'),
        ("TREMULA_ASYNC_CONCURRENCY", "0", "a number from 1 to"),
        ("TREMULA_ASYNC_CONCURRENCY", "many", "a number from 1 to"),
    ],
)
def test_a_wrong_value_is_refused(variable: str, value: str, expected: str) -> None:
    """The message names the variable and its values."""
    ran = run("config", "defaults", environment={variable: value})
    assert (ran.code, f"{variable}: expected {expected}" in ran.err) == (2, True)


def test_a_program_does_not_ignore_an_unknown_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would run without `strict`."""
    monkeypatch.setenv("TREMULA_DEFAULTS", "9")
    with pytest.raises(ValueError, match="TREMULA_DEFAULTS"):
        hazards.is_strict()


@pytest.mark.parametrize(
    ("environment", "refused"),
    [
        ({}, []),
        ({"TREMULA_STRICT": "true"}, ["null_value"]),
        ({"TREMULA_STRICT": "0.9"}, ["null_value", "continued_after_cleanup"]),
        (SELECTED, ["null_value", "continued_after_cleanup"]),
        ({**SELECTED, "TREMULA_STRICT": "false"}, []),
    ],
)
def test_new_hazards_fail_no_program_of_0_8(
    environment: dict[str, str],
    refused: list[str],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Under `strict = true` they are only logged."""
    for variable, value in environment.items():
        monkeypatch.setenv(variable, value)
    for kind in ("null_value", "continued_after_cleanup"):
        with pytest.raises(HazardError) if kind in refused else nullcontext():
            hazards.report(kind, f"under {environment}")
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * 2


@pytest.mark.parametrize("section", ["", "[hooks]\n"])
def test_the_command_shows_each_value_and_its_source(tmp_path: Path, section: str) -> None:
    """A node's key wins over its variable, and that over `defaults`."""
    keys = 'defaults = "0.9"\nstrict = false\n'
    file = tmp_path / "node.toml"
    file.write_text(NODE + section + keys if section else keys + NODE)
    environment = {"TREMULA_STRICT": "true", "TREMULA_ASYNC_CONCURRENCY": "7"}
    shown = run("config", "defaults", str(file), "--json", environment=environment).json
    assert shown["defaults"] == "0.9"
    assert {row["option"]: (row["value"], row["set_by"]) for row in shown["options"]} == {
        "runtime": ("declared", "defaults"),
        "strict": ("false", "file"),
        "retry_after_cleanup": ("false", "defaults"),
        "async_concurrency": ("7", "TREMULA_ASYNC_CONCURRENCY"),
        "local_reads": ("true", "defaults"),
        "keep_runs": ("30d", "defaults"),
        "keep_jobs": ("1d", "defaults"),
    }
    assert "runtime\tguessed\t-\tguessed\tdeclared\n" in run("config", "defaults").out


@pytest.mark.parametrize("line", ["defaults = 0.9", 'defaults = "0.8"', "strict = 0.9"])
def test_a_wrong_key_is_refused(tmp_path: Path, line: str) -> None:
    """A version is a string."""
    file = tmp_path / "node.toml"
    file.write_text(f"{NODE}[hooks]\n{line}\n")
    for command in ("check", "defaults"):
        ran = run("config", command, str(file))
        assert (ran.code, '"0.9"' in ran.out + ran.err) == (2, True)


def test_init_does_not_set_it(tmp_path: Path) -> None:
    """The cluster may be for code that exists already."""
    assert run("init", "--nodes", "a=127.0.0.1", str(tmp_path / "prod")).code == 0
    shown = run("config", "defaults", str(tmp_path / "prod/a/node.toml"), "--json").json
    assert shown["defaults"] is None


@pytest.mark.slow
def test_a_node_passes_it_to_its_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The configuration of a `LocalCluster` also applies to the test's process, while it runs."""
    (tmp_path / "settings_hook.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    config = '[hooks]\ndefaults = "0.9"\nruntime = "guessed"\n'
    with LocalCluster(hooks=["settings_hook"], config=config) as cluster:
        assert cluster.client.call("settings", timeout="90s") == ["guessed", "0.9"]
        assert [project.setting("runtime"), project.setting("strict")] == ["guessed", "0.9"]
    assert project.setting("strict") is None
