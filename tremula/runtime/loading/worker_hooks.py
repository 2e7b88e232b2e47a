"""Find the hooks that a worker offers to the cluster."""

from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from types import ModuleType

from tremula.jobs.definition import Policy, is_job
from tremula.runtime.api.decorators import validate_function
from tremula.runtime.api.marks import MARK, Mark
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.payloads import missing_context, validate_hook
from tremula.runtime.loading.declarations import Function, marked, unreachable
from tremula.runtime.loading.program import Handler, WorkerError
from tremula.runtime.processes.frames import pack


def find_hooks(modules: Iterable[ModuleType]) -> dict[str, Handler]:
    """Return the hooks by name. The declaration of one that cannot run is the reason."""
    hooks: dict[str, Handler] = {}
    for module in modules:
        lost = unreachable(module)
        for problem in lost.values():
            log.error("%s: %s", module.__name__, problem)
        for _, function in marked(module):
            mark: Mark = getattr(function, MARK)
            if is_job(function) and mark.pattern is None:
                continue
            name = str(mark.name or getattr(function, "__name__", type(function).__name__))
            if name not in hooks:
                hooks[name] = Handler(None, name, function, Policy(), _declare(name, function))
            if name in lost or hooks[name].function is not function:
                problem = "several hooks have this name: give the new one another `name`"
                hooks[name] = hooks[name]._replace(declaration=problem)
    return hooks


def select_hooks(
    hooks: Mapping[str, Handler], patterns: Collection[str], *, selects_jobs: bool
) -> list[Handler]:
    """Apply `--hook`. Without it, a worker for selected jobs runs none. Raises WorkerError."""
    if not (patterns or selects_jobs):
        return list(hooks.values())
    if hooks and not patterns:
        names = ", ".join(hooks)
        log.warning("this worker for selected jobs needs --hook to run the hooks %s", names)
    selected: dict[str, Handler] = {}
    for pattern in patterns:
        matching = {name: hook for name, hook in hooks.items() if fnmatchcase(name, pattern)}
        if not matching:
            raise WorkerError(f"--hook {pattern}: the hooks are {', '.join(hooks) or 'none'}")
        selected |= matching
    return list(selected.values())


def _declare(name: str, function: Function) -> dict[str, object] | str:
    mark: Mark = getattr(function, MARK)
    problem = validate_function(function) or validate_hook(function, mark.options.get("batch_max"))
    if problem := problem or missing_context(function):
        return f"it {problem}"
    declaration = {
        **mark.options,
        "name": name,
        "pattern": mark.pattern,
        "defined_in": function.__module__,
    }
    for option, value in declaration.items():
        try:
            pack(value)
        except (TypeError, ValueError, OverflowError):
            return f"{option}: this {type(value).__name__} is not a valid value"
    return declaration
