"""Import a node's Python code in child processes, and read what it declares.

The node never imports user code itself. It starts a *template* (`host_main`), which forks the
processes that import the code and run its handlers. Together they are the *handler host*.
"""

import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Final

import trio

from hooks.attempts.requests import built_in_route
from hooks.configuration.sections import LoadProblem
from hooks.handlers.output_capture import OutputForwarder
from hooks.limits import HookLimits
from hooks.ports import ClientFactory, Spawn
from tremula.errors import unwrap_single
from tremula.runtime.loading.plans import FunctionPlan
from tremula.runtime.loading.registry import RegisteredFunction
from tremula.runtime.loading.sources import CodeSources, SourceProblem
from tremula.runtime.project import to_variables
from tremula.runtime.supervisor.template import Template, start_template

_DRAIN_SECONDS: Final = 0.5  # time to read the remaining output of a dead process


@dataclass
class HostCode:
    """The code of a handler host."""

    sources: CodeSources
    environment: Mapping[str, str]
    paths: Sequence[str]  # searched for modules after the interpreter's own path
    limits: HookLimits
    spawn: Spawn = trio.lowlevel.open_process
    client: ClientFactory | None = None  # creates `context.client`
    built_in: Mapping[str, ClientFactory] = field(default_factory=dict)  # by handler type
    # Set by `loaded`:
    functions: Sequence[RegisteredFunction] = ()
    problems: Sequence[LoadProblem] = ()  # code that failed to load; the rest still runs
    files: Sequence[str] = ()  # files whose changes may affect the loaded handlers
    variables: dict[str, str] = field(default_factory=dict)  # its settings, after the import
    template: Template | None = None

    def plan_of(self, function_id: str | None) -> FunctionPlan | None:
        """Return how a function runs. Hot path."""
        return self.template.plan_by_route.get((None, function_id)) if self.template else None

    @asynccontextmanager
    async def loaded(
        self, output: OutputForwarder | None = None, code: int | None = None
    ) -> AsyncIterator[Template]:
        """Keep a template for the block. Raises WorkerError or OSError.

        `code` is a file for the saved code, with which a later template runs the same.
        """
        template = await self._start(DEVNULL if output is None else PIPE, code)
        printed = template.process.stdout
        try:
            async with trio.open_nursery() as nursery:
                drained = trio.Event()
                if output is None or printed is None:
                    drained.set()
                else:
                    nursery.start_soon(output.forward, printed, drained)
                try:
                    async with template:
                        await self._load(template)
                        yield template
                finally:
                    with trio.move_on_after(_DRAIN_SECONDS):
                        await drained.wait()
                    nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            raise unwrap_single(group) from None
        finally:
            if printed is not None:
                await trio.aclose_forcefully(printed)

    async def _start(self, stdout: int, code: int | None) -> Template:
        # The process imports from this interpreter's path, never from its working directory.
        path = os.pathsep.join(filter(None, sys.path))
        environment = {**self.environment, "PYTHONPATH": path}
        if not any(self.sources) and sys.platform != "darwin":  # nothing to import, so no spare
            environment |= to_variables({"preload": True})
        return await start_template(
            [sys.executable, "-P", "-m", "hooks.handlers.host_main"],
            settings={
                "sources": self.sources,
                "paths": self.paths,
                "limits": asdict(self.limits),
                "client": self.client,
                "built_in": [(built_in_route(kind), each) for kind, each in self.built_in.items()],
            },
            code=code,
            environment=environment,
            spawn=partial(self.spawn, stdout=stdout, stderr=STDOUT),
        )

    async def _load(self, template: Template) -> None:
        template.start_s_max = self.limits.host_start_ms_max / 1000
        await template.load()
        problems, files, self.variables = template.details
        self.template = template
        self.files = list(files)
        self.functions = [RegisteredFunction(*each) for each in template.hooks.values()]
        self.problems = [LoadProblem(**SourceProblem(*each)._asdict()) for each in problems]
