"""Parsing `[[schedules]]` tables, and the errors for invalid ones."""

from pathlib import Path
from typing import Any

import pytest

from hooks.configuration.assembly import assemble
from hooks.configuration.config import parse_hooks
from hooks.configuration.discovery import read_directory
from hooks.configuration.schedules import SCHEDULES
from hooks.limits import DEFAULT_LIMITS

GOOD: dict[str, Any] = {"name": "nightly", "when": "30 2 * * *", "publish": "reports.due"}


def errors_for(table: dict[str, Any]) -> list[str]:
    return [str(problem) for problem in SCHEDULES.parse([table], ("schedules",), DEFAULT_LIMITS)[1]]


def test_a_table_becomes_a_definition() -> None:
    """A table uses the same names as the command's options."""
    table = {
        **GOOD, "zone": "Europe/Riga", "except": ["2026-12-24"], "jitter": "30s", "missed": "all",
        "times": 3, "pause_after": 2, "key": "k", "payload": {"kind": "full"},
    }  # fmt: skip
    (schedule,), problems = SCHEDULES.parse([table], (), DEFAULT_LIMITS)
    assert problems == []
    assert schedule.definition == {
        "timing": {
            "cron": "30 2 * * *", "zone": "Europe/Riga", "jitter_ms": 30_000,
            "excluded": ["2026-12-24"],
        },
        "effects": [
            ["publish", ["reports.due", "k", b'{"kind": "full"}', "application/json", None]]
        ],
        "missed": "all", "times": 3, "pause_after": 2,
    }  # fmt: skip


def test_a_job_is_named_with_its_queue() -> None:
    """A job is written as queue/name, as on the command line."""
    table = {"name": "digest", "when": "@daily", "job": "mail/digest", "payload": [1]}
    (schedule,), _ = SCHEDULES.parse([table], (), DEFAULT_LIMITS)
    submitted = ["mail", "digest", b"[1]", "application/json", None, None]
    assert schedule.definition["effects"] == [["job.submit", submitted]]
    (problem,) = errors_for({**table, "job": "mail"})
    assert "like mail/send" in problem


def test_an_interval_is_the_same_on_every_node() -> None:
    """An interval has no start time, so it counts from the Unix epoch."""
    (schedule,), _ = SCHEDULES.parse([{**GOOD, "when": "10m"}], (), DEFAULT_LIMITS)
    assert schedule.definition["timing"] == {"every_ms": 600_000}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"whne": "@daily"}, 'schedules.0.whne: unknown key (did you mean "when"?)'),
        ({"when": "61 * * * *"}, "schedules.0.when: cron"),
        ({"when": "@reboot"}, "not rebooted"),
        ({"zone": "Europe/Rigga"}, '(did you mean "Europe/Riga"?)'),
        ({"jitter": "often"}, "schedules.0.jitter: expected a duration"),
        ({"missed": "al"}, '(did you mean "all"?)'),
        ({"except": ["24.12."]}, "schedules.0.except: expected days like 2026-12-24"),
        ({"publish": "hooks.mine"}, 'the prefix "hooks." is reserved for the cluster'),
        ({"publish": "a b"}, "schedules.0.publish:"),
        ({"put": "k"}, "set only one of publish, put and job"),
        ({"name": "a b"}, "schedules.0.name: no whitespace"),
        ({"name": None}, "schedules.0.name: expected a non-empty string"),
        ({"payload": float("nan")}, "schedules.0.payload: expected a string or a JSON value; put"),
    ],
)
def test_error_names_the_key_and_the_fix(changed: dict[str, Any], expected: str) -> None:
    """Each mistake produces one error that names the key or the fix."""
    (problem,) = errors_for({**GOOD, **changed})
    assert expected in problem


def test_a_job_has_only_one_key() -> None:
    """Neither of two keys silently overrides the other."""
    table = {"name": "a", "when": "1m", "job": "q/a", "key": "a", "job_options": {"key": "b"}}
    (problem,) = errors_for(table)
    assert "schedules.0.key: is also set in job_options" in problem


def test_missing_keys_are_reported() -> None:
    """All missing keys are reported together."""
    problems = errors_for({"payload": "x"})
    assert [problem.partition(":")[0] for problem in problems] == [
        "schedules.0.name", "schedules.0.when", "schedules.0.publish",
    ]  # fmt: skip


def test_files_of_the_directory_have_schedules(tmp_path: Path) -> None:
    """Directory files can define schedules; the first of a name wins and a duplicate is
    reported."""
    entry = '[[schedules]]\nname = "{}"\nwhen = "{}"\npublish = "a"\n'
    (tmp_path / "a.toml").write_text(entry.format("one", "1h"))
    (tmp_path / "b.toml").write_text(entry.format("one", "2h") + entry.format("two", "1h"))
    (tmp_path / "c.toml").write_text(entry.format("three", "1 2 3"))
    config, _ = parse_hooks({"schedules": [GOOD]})
    assert config is not None
    found = assemble(config, [], read_directory(str(tmp_path)).tables)
    assert [schedule.name for schedule in found.schedules] == ["nightly", "one", "two"]
    wrong, second = map(str, found.problems)
    assert f"{tmp_path}/c.toml:3: schedules.0.when: cron: expected five fields" in wrong
    assert f'{tmp_path}/b.toml:1: duplicate schedule name "one"' in second
