"""However a crontab changes between imports, a schedule runs its own line's command or nothing."""

from typing import Any

import pytest
import tomli
from hypothesis import given
from hypothesis import strategies as st

from hooks.crontabs.crontab import CronJob, read_crontab
from hooks.crontabs.crontab_handlers import handlers_text, script
from hooks.crontabs.crontab_import import ImportPlan, plan_import, submission
from tremula import effects

PURGE = "0 3 * * * cd /srv/shop && php artisan purge"
MAIL = "*/5 * * * * cd /srv/shop && php artisan mail"
LINES = [
    PURGE, MAIL, "0 4 * * * cd /srv/shop && php artisan purge", "0 3 * * * artisan-2",
    "@daily tidy%a", "@daily tidy%b", "A=1", "A=2", "SHELL=/bin/bash", "CRON_TZ=Europe/Riga",
    "61 * * * * tidy",
]  # fmt: skip
Schedules = dict[str, dict[str, Any]]


def _row(name: str, entry: CronJob, effect: effects.Effect) -> dict[str, Any]:
    definition = {"timing": entry.timing.to_wire(), "effects": [effect.to_wire()]}
    return {"name": name, "definition": definition, "is_paused": False}


def _import(schedules: Schedules, *lines: str, source: str = "/crontab") -> ImportPlan:
    entries = read_crontab("\n".join(lines)).entries
    plan = plan_import(entries, list(schedules.values()), "cron", source)
    for old in plan.removed:
        del schedules[old.name]
    for entry in (step.entry for step in plan.steps if not step.is_name_taken):
        effect = submission("cron", entry.job, entry.payload, source)
        schedules[entry.name] = _row(entry.name, entry, effect)
    return plan


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from(LINES), max_size=7), min_size=2, max_size=5))
def test_job_name_never_maps_to_two_commands(versions: list[list[str]]) -> None:
    """No job name is reused for another command, even after an import that used positional job
    names."""
    schedules: Schedules = {}
    commands: dict[str, set[str]] = {}  # by job name, in every handlers file ever written
    for entry in read_crontab("\n".join(versions[0])).entries:
        effect = submission("cron", entry.label, entry.payload, None)
        schedules[entry.name] = _row(entry.name, entry, effect)
        commands[entry.label] = {"old"}
    for lines in versions[1:]:
        entries = [step.entry for step in _import(schedules, *lines).steps]
        assert sorted(schedules) == sorted(entry.name for entry in entries)
        handlers = tomli.loads(handlers_text(entries, 1000)).get("hooks", {}).get("handlers", [])
        for entry, handler in zip(entries, handlers, strict=True):
            assert script(entry) in (handler["command"], handler["command"][-1])
            commands.setdefault(handler["job"], set()).add(repr(handler["command"]))
            assert commands[entry.job] == {repr(handler["command"])}
        before = dict(schedules)
        _import(schedules, *lines)
        assert schedules == before


def test_a_line_keeps_its_schedule_wherever_it_moves() -> None:
    """A moved line keeps its schedule's name, and with it the paused state and the counters."""
    schedules: Schedules = {}
    _import(schedules, PURGE, MAIL)
    plan = _import(schedules, "@daily php artisan new", "A=1", MAIL, PURGE.replace("3", "5"))
    names = [step.entry.name for step in plan.steps]
    assert names == ["cron.artisan-3", "cron.artisan-2", "cron.artisan"]
    assert [old.name for old in _import(schedules, MAIL).removed] == [
        "cron.artisan",
        "cron.artisan-3",
    ]


def test_two_crontabs_can_share_a_queue() -> None:
    """A second file leaves the first alone, a renamed one replaces it, and a conflict fails."""
    schedules: Schedules = {}
    _import(schedules, PURGE, "@daily backup", source="/a")
    assert _import(schedules, "@daily tidy", source="/b").removed == []
    with pytest.raises(ValueError, match=r"would replace cron\.artisan, imported from /a"):
        _import(schedules, MAIL, source="/c")
    _import(schedules, "@hourly backup", source="/renamed")
    assert sorted(schedules) == ["cron.backup", "cron.tidy"]


@pytest.mark.parametrize(
    "effect",
    [
        effects.put("k", "v"),
        effects.submit("cron", "tidy"),
        effects.submit("cron", "tidy", {"command": "tidy"}),
        submission("other", "tidy", {"command": "tidy"}, None),
    ],
)
def test_manually_created_schedule_is_neither_changed_nor_removed(effect: effects.Effect) -> None:
    """An import leaves a manually created schedule alone, even one with the same job and queue."""
    (entry,) = read_crontab("@daily tidy").entries
    row = _row("cron.tidy", entry, effect)
    schedules = {"cron.tidy": row}
    assert _import(schedules, "@daily tidy").steps[0].is_name_taken
    _import(schedules)
    assert schedules == {"cron.tidy": row}
