"""Tests for change detection and reporting when a node reloads its hooks."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cluster.core.config import ConfigError, load
from cluster.core.node.hooks.reload import HookReload
from cluster.core.system.blocking import in_thread
from cluster.features.vetoes.node_plugin import _schema_problems
from hooks.capture import PrefixRule
from hooks.conditions import schema
from hooks.conditions.evaluation import Evaluation
from hooks.conditions.evaluator import Evaluator
from tests.hooks.workbench import ListLog

NODE = '[node]\nname = "a"\ndata_dir = "d"\n'
RULE = '[[hooks.capture]]\nprefix = "s/"\nmode = "none"\n'
BEGAN_MS = 1_700_000_000_000


def _reloader(config: Any, runtime: Any) -> HookReload:
    log: Any = ListLog()
    return HookReload(
        config,
        runtime,
        environment={},
        blocking=in_thread,
        log=log,
        started_ms=BEGAN_MS,
    )


async def test_a_reload_seeds_capture_rules_unless_it_is_refused(tmp_path: Path) -> None:
    """A reload seeds new capture rules, as a start does.

    A refused reload seeds none, and reports its reason to the cluster.
    """
    file = tmp_path / "node.toml"
    file.write_text(NODE)
    config = load(file, {})
    seeded: list[object] = []

    async def reload_hooks(config: object) -> None: ...

    reporting: Any = SimpleNamespace(seed_capture=seeded.append, config_reloaded=lambda *_: None)
    problems: list[tuple[str, str]] = []
    service = SimpleNamespace(handlers=[], report_problem=lambda *what: problems.append(what))
    runtime = SimpleNamespace(service=service, reload=reload_hooks)
    reload = _reloader(config, runtime)
    file.write_text(NODE + RULE)
    await reload._reload([], reporting)
    assert seeded == [(PrefixRule("s/", "none"),)]
    file.write_text(NODE + RULE + "[hoks]\n")
    await reload._reload([], reporting)
    assert len(seeded) == 1
    ((name, problem),) = problems
    assert name == str(file)
    assert problem.startswith("not reloaded, the previous hooks keep running: ")
    assert 'did you mean "hooks"?' in problem


async def test_a_reload_leaves_a_slow_schema_to_the_evaluator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its problem is still reported with the line in the file."""
    file = tmp_path / "node.toml"
    file.write_text(NODE)
    reload = _reloader(load(file, {}), None)
    reload.validators.append(partial(_schema_problems, Evaluator()))
    monkeypatch.setattr(schema, "INLINE_NS_MAX", -1)  # every schema is slow
    evaluated: list[Evaluation] = []

    async def evaluate(self: Evaluator, evaluation: Evaluation) -> None:
        evaluated.append(evaluation)
        evaluation.run()

    monkeypatch.setattr(Evaluator, "evaluate", evaluate)
    file.write_text(NODE + '[[hooks.veto]]\nname = "v"\ntopics = "t"\nschema = { type = "txet" }\n')
    with pytest.raises(ConfigError, match=r"node.toml:7.*schema"):
        await reload._load(file)
    assert len(evaluated) == 1
