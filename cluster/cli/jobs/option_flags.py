"""The flags of `cluster job submit` that derive from the declaration of job options.

Typer builds a command's flags from the signature of its function. So `with_job_options` wraps the
function, and gives the wrapper a parameter for each option in `tremula/jobs/declaration.py`.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated, Any

import typer

from cluster.cli.console.quantities import duration_option, durations_option
from cluster.cli.framework.session import Cli, parameter
from tremula.jobs.declaration import DECLARED, OLDEST_FIRST, type_of
from tremula.values.units import Duration

Command = Callable[..., Awaitable[None]]


def with_job_options(command: Command) -> Command:
    """Replace a command's parameter `options` with a flag for each job option."""
    # Without the prefix, `add_command` would take `timeout_ms` for a --timeout of the command.
    flags = {
        option: parameter(f"job_{option}", hint, None)
        for option, hint in map(_declare, OLDEST_FIRST)
    }

    async def run(cli: Cli, **arguments: Any) -> None:
        options = {option: arguments.pop(flag.name) for option, flag in flags.items()}
        await command(cli, options=options, **arguments)

    parameters: list[inspect.Parameter] = []
    for each in inspect.signature(command, eval_str=True).parameters.values():
        parameters += flags.values() if each.name == "options" else [each]
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__doc__ = command.__doc__
    return run


def _declare(name: str) -> tuple[str, object]:
    """Return the keyword of `submit` that takes a flag's parsed value, and its annotation."""
    flag = _flag_of(name)
    hint = type_of(name)
    text = re.sub(r"`(.+?)`", _unquote, DECLARED[name].description)
    if hint == Duration | None:
        return f"{name}_ms", Annotated[int | None, duration_option(flag, help=text)]
    if hint == Duration | Iterable[Duration] | None:
        return f"{name}_ms", Annotated[Any, durations_option(flag, help=text)]
    if hint == Iterable[str]:
        return name, Annotated[list[str] | None, typer.Option(flag, help=f"{text} Repeatable.")]
    if hint == int | None:
        return name, Annotated[int | None, typer.Option(flag, help=text)]
    return name, Annotated[str | None, typer.Option(flag, help=text)]


def _flag_of(name: str) -> str:
    return f"--{DECLARED[name].flag or name.replace('_', '-')}"


def _unquote(code: re.Match[str]) -> str:
    """Convert `code` in an option's description to help text: an option's name becomes its flag."""
    return _flag_of(code[1]) if code[1] in DECLARED else code[1]
