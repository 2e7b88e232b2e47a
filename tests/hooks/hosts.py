"""Create a handler host for tests."""

import os
from collections.abc import Sequence
from typing import Any

from hooks.handlers.host import PythonRunner
from hooks.handlers.host_code import HostCode
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tests.hooks.workbench import ListLog
from tremula.runtime.loading.sources import CodeSources


def make_host(
    modules: Sequence[str],
    log: ListLog | None = None,
    *,
    files: Sequence[str] = (),
    loop: str | None = None,
    limits: HookLimits = DEFAULT_LIMITS,
    **options: Any,
) -> PythonRunner:
    sources = CodeSources(tuple(modules), tuple(files))
    environment = {**os.environ, "TREMULA_LOOP": loop or ""}
    return PythonRunner(HostCode(sources, environment, (), limits, **options), log or ListLog())
