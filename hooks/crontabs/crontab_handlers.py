"""Generate the configuration file with the handlers that run a crontab's commands.

Commands come only from a node's own files; a schedule only decides when they run. Each handler
recreates cron's environment: the home directory, the crontab's variables and the standard input.
"""

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

import tomli

from hooks.configuration.config import parse_hooks
from hooks.configuration.sections import SHELL_PROGRAM
from hooks.configuration.terms import Problem
from hooks.configuration.toml_files import FILE_BYTES_MAX
from hooks.crontabs.crontab import CronJob, Crontab, Remark
from hooks.jobs.commands import POSTPONE_EXIT_CODE
from hooks.limits import HookLimits
from tremula.values.units import format_duration

_PLAIN_SHELLS: Final = ("sh", "/bin/sh", "/usr/bin/sh")
_POSIX_SHELL: Final = re.compile(r"(?:[!-~]*/)?(?:a|ba|da|k|mk|z)?sh")
_HOME: Final = "HOME"
_DEFAULTS: Final = """\
LOGNAME=$(id -un 2>/dev/null); : "${HOME:=$(getent passwd "$LOGNAME" | cut -d: -f6)}"
export HOME LOGNAME USER="$LOGNAME" PATH="$PATH:/usr/sbin:/sbin"\
"""
"""The variables that cron sets for every command."""


def handlers_text(entries: Iterable[CronJob], timeout_ms: int) -> str:
    """Return a `[[hooks.handlers]]` file for the hooks directory, an include or `cluster dev`."""
    entries = list(entries)
    programs = sorted({_shell(entry) or SHELL_PROGRAM for entry in entries})
    head = [
        "# Imported from a crontab. Each handler runs the command of one line.",
        f"# Nodes with [hooks.shell] must allow it: allow_commands = {json.dumps(programs)},"
        f' allow_env = ["{_HOME}"].',
    ]
    return "\n".join([*head, *("\n".join(_handler(entry, timeout_ms)) for entry in entries)]) + "\n"


def within_limits(crontab: Crontab, timeout_ms: int, limits: HookLimits) -> Crontab:
    """Leave out the lines whose command a node would refuse to load."""
    entries, remarks = [], list(crontab.remarks)
    for entry in crontab.entries:
        problems = _problems(handlers_text([entry], timeout_ms), limits)
        if wrong := [problem.message for problem in problems if problem.path[-1] == "command"]:
            text = f"left out: the command with its variables and input: {wrong[0]}"
            remarks.append(Remark(entry.line, text, is_problem=True))
        else:
            entries.append(entry)
    return replace(crontab, entries=tuple(entries), remarks=tuple(remarks))


def file_problem(text: str, limits: HookLimits) -> str | None:
    """Return why a node would refuse a handlers file, or None."""
    if len(text.encode()) > FILE_BYTES_MAX:
        return f"it is larger than {FILE_BYTES_MAX} bytes"
    return next(map(str, _problems(text, limits)), None)


def _problems(text: str, limits: HookLimits) -> list[Problem]:
    return parse_hooks(tomli.loads(text).get("hooks", {}), limits=limits)[1]


def _handler(entry: CronJob, timeout_ms: int) -> Iterator[str]:
    shell, text = _shell(entry), _literal(script(entry))
    yield ""
    yield "[[hooks.handlers]]"
    yield f"name = {json.dumps(entry.name)}"
    yield f"queue = {json.dumps(entry.queue)}"
    yield f"job = {json.dumps(entry.job)}"
    yield 'type = "shell"'
    if shell is None:
        yield "shell = true"
        yield f"command = {text}"
    else:
        yield f'command = [{json.dumps(shell)}, "-c", {text}]'
    yield f'env = ["{_HOME}"]'
    yield f"final_exit_codes = [{POSTPONE_EXIT_CODE}]"  # in cron, a failure like any other
    yield "keep_background = true"
    yield f'timeout = "{format_duration(timeout_ms)}"'


def is_handler_of(entry: CronJob, definition: Mapping[str, Any]) -> bool:
    """Return whether a handler definition of `hooks.info` runs exactly the command of `entry`.

    A script that was imported under format 9 lacks cron's defaults and MAILTO.
    """
    variables = {k: v for k, v in entry.environment.items() if k not in ("SHELL", "MAILTO")}
    shell = _shell(entry)
    prefix = [] if shell is None else [shell, "-c"]
    scripts = (script(entry), "\n".join([*_setup(variables, entry.input), entry.command]))
    return list(definition.get("command") or ()) in [[*prefix, text] for text in scripts]


def script(entry: CronJob) -> str:
    """Return a script that runs the command in the environment that cron would give it."""
    variables = {"SHELL": "/bin/sh", **entry.environment}
    lines, command = [_DEFAULTS], entry.command
    if any(name == "LANG" or name.startswith("LC_") for name in variables):
        lines.append('export LANG="$LC_ALL"; unset LC_ALL')  # the node's LC_ALL would override them
    if not _POSIX_SHELL.fullmatch(variables["SHELL"]):  # it could not run this script
        command = f'exec "$SHELL" -c {shlex.quote(command)}'
    return "\n".join([*lines, *_setup(variables, entry.input), command])


def _setup(variables: Mapping[str, str], stdin: str | None) -> list[str]:
    """Return the lines that set the variables, the working directory and the standard input."""
    lines = [f"export {name}={shlex.quote(value)}" for name, value in variables.items()]
    lines.append(f'cd "${{{_HOME}:-/}}" || exit')
    if stdin is None:
        return [*lines, "exec < /dev/null"]
    end = "END"
    while end in stdin.split("\n"):
        end += "_"
    return [*lines, f"exec << '{end}'", stdin.removesuffix("\n"), end]


def _shell(entry: CronJob) -> str | None:
    """Return the shell that runs the line's script, or None for plain `sh`."""
    shell = entry.environment.get("SHELL", SHELL_PROGRAM)
    return shell if _POSIX_SHELL.fullmatch(shell) and shell not in _PLAIN_SHELLS else None


def _literal(text: str) -> str:
    """Quote text for TOML, as a literal string if possible."""
    if (
        "'''" in text
        or text.endswith("'")
        or not text.replace("\n", "").replace("\t", "").isprintable()
    ):
        return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
    return f"'''\n{text}'''"
