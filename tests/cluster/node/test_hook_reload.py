"""What a node takes for the files that it has started with."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from cluster.blocking import in_thread
from cluster.config import load
from cluster.node.hooks.reload import HookReload
from hooks.replicated.capture import Rule
from tests.hooks.workbench import ListLog

NODE = '[node]\nname = "a"\ndata_dir = "d"\n'
RULE = '[[hooks.capture]]\nprefix = "s/"\nmode = "none"\n'
BEGAN_MS = 1_700_000_000_000


def _reloader(config: Any, runtime: Any) -> HookReload:
    log: Any = ListLog()
    return HookReload(
        config, runtime, environment={}, blocking=in_thread, log=log, started_ms=BEGAN_MS
    )


async def test_a_file_that_is_written_while_its_node_starts_counts_as_changed(
    tmp_path: Path,
) -> None:
    """The handler host may have read it before that, and nobody would look again."""
    file, module = tmp_path / "node.toml", tmp_path / "mine.py"
    for path, written_ms in ((file, BEGAN_MS - 1), (module, BEGAN_MS + 1)):
        path.write_text("")
        os.utime(path, ns=(written_ms * 1_000_000,) * 2)
    runtime = SimpleNamespace(
        host=SimpleNamespace(main=SimpleNamespace(files=[str(module)])),
        config=SimpleNamespace(enabled=True, directory=None, schemas=()),
    )
    reload = _reloader(SimpleNamespace(file=file, included=None), runtime)
    assert list((await reload._loaded()).contents) == [str(file)]


async def test_a_reload_says_what_the_log_should_keep_of_values(tmp_path: Path) -> None:
    """A rule that the file has only now is one that the cluster may begin with, as at a start; a
    reload that is refused says nothing of it, but why to the whole cluster."""
    file = tmp_path / "node.toml"
    file.write_text(NODE)
    config = load(file, {})
    said: list[object] = []

    async def reload_hooks(config: object) -> None: ...

    reporting: Any = SimpleNamespace(seed_capture=said.append, config_reloaded=lambda *_: None)
    told: list[tuple[str, str]] = []
    service = SimpleNamespace(handlers=[], note_problem=lambda *what: told.append(what))
    runtime = SimpleNamespace(service=service, reload=reload_hooks, schedules=())
    reload = _reloader(config, runtime)
    file.write_text(NODE + RULE)
    await reload._reload([], reporting)
    assert said == [(Rule("s/", "none"),)]
    file.write_text(NODE + RULE + "[hoks]\n")
    await reload._reload([], reporting)
    assert len(said) == 1
    ((name, problem),) = told
    assert name == str(file)
    assert problem.startswith("not reloaded, the previous hooks keep running: ")
    assert 'did you mean "hooks"?' in problem
