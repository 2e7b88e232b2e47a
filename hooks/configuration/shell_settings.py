"""Settings of `shell` handlers: the command, its environment and its resource limits."""

import re
import shlex
from dataclasses import dataclass
from typing import ClassVar, Final

from hooks.configuration.backoff_settings import BackoffSettings
from hooks.configuration.parsers import (
    boolean,
    check_count,
    integer,
    is_integer,
    path_string,
    variable_names,
)
from hooks.configuration.tables import TableReader, parser, setting

_CPU_SECONDS_MAX: Final = 86_400  # no attempt runs for more than a day
_MEMORY_BYTES_MIN: Final = 1 << 20  # no program starts with less
_OPEN_FILES_MIN: Final = 8  # the standard streams, the executable and its libraries
_OPEN_FILES_MAX: Final = 1 << 20
# Shell operators, as a word or at the start of one. Quoted and escaped text is removed first.
_SHELL_OPERATOR: Final = re.compile(r"(?:^|\s)([0-9&]?[<>]{1,2}|(?:\|\|?|&&?|;)(?=\s|$))")
_QUOTED: Final = re.compile(r"\\.|'[^']*'|\"(?:\\.|[^\"\\])*\"", re.DOTALL)


@parser("string or array of strings")
def _command(value: object, reader: TableReader) -> tuple[str, ...]:
    arguments = value
    if isinstance(value, str):
        arguments = [value] if reader.table.get("shell") is True else _split(value)
    return check_arguments(arguments, reader)


def check_arguments(arguments: object, reader: TableReader) -> tuple[str, ...]:
    """Validate an argument vector. Raises ValueError."""
    if not isinstance(arguments, list | tuple) or not arguments or not arguments[0]:
        raise ValueError("expected a string or a non-empty array of strings")
    if not all(isinstance(argument, str) and "\0" not in argument for argument in arguments):
        raise ValueError("every argument must be a string without NUL characters")
    check_count(arguments, "arguments", reader.limits.command_arguments_max)
    size = sum(len(argument.encode(errors="replace")) + 1 for argument in arguments)
    if size > reader.limits.command_bytes_max:
        raise ValueError(f"has {size} bytes; the limit is {reader.limits.command_bytes_max}")
    return tuple(arguments)


def _split(command: str) -> list[str]:
    """Split a command by shell quoting rules. Reject operators, because no shell runs it."""
    try:
        arguments = shlex.split(command)
    except ValueError as error:
        raise ValueError(f"cannot be split into arguments: {str(error).lower()}") from None
    if operator := _SHELL_OPERATOR.search(_QUOTED.sub("x", command)):
        raise ValueError(f"{operator[1]} is a shell operator: add shell = true, or quote it")
    return arguments


@parser("array of integers")
def _exit_codes(value: object, reader: TableReader) -> tuple[int, ...]:
    if not isinstance(value, list | tuple) or not all(is_integer(code, 1, 255) for code in value):
        raise ValueError("expected an array of exit codes from 1 to 255")
    return tuple(sorted(set(value)))


@dataclass(frozen=True, slots=True, kw_only=True)
class ShellSettings(BackoffSettings):
    """The handler runs a command. The operating system enforces the resource limits for each
    attempt."""

    required_key: ClassVar = "command"

    command: tuple[str, ...] = setting(
        _command,
        (),
        "The argument vector. A string is split by shell quoting rules, but no shell runs it.",
    )
    shell: bool = setting(boolean, False, "Pass `command`, which must be a string, to `sh -c`.")
    working_dir: str | None = setting(
        path_string, None, "The working directory; by default that of the node."
    )
    env: tuple[str, ...] = setting(
        variable_names, (), "The only environment variables of the node that the command inherits."
    )
    output_bytes_max: int = setting(
        integer(0, lambda limits: limits.output_bytes_max), 64 * 1024, "How much output is kept."
    )
    final_exit_codes: tuple[int, ...] = setting(
        _exit_codes, (), "Exit codes that mean a permanent failure, which is not retried."
    )
    keep_background: bool = setting(
        boolean, False, "Let background processes keep running after the command exits, like cron."
    )
    cpu_seconds_max: int | None = setting(integer(1, _CPU_SECONDS_MAX), None, "CPU time limit.")
    memory_bytes_max: int | None = setting(integer(_MEMORY_BYTES_MIN), None, "Memory limit.")
    open_files_max: int | None = setting(
        integer(_OPEN_FILES_MIN, _OPEN_FILES_MAX), None, "Limit on open files."
    )
    file_bytes_max: int | None = setting(
        integer(0), None, "Size limit for each file that the command writes."
    )

    def commands(self) -> list[ShellSettings]:
        """Return the commands that `[hooks.shell]` restricts."""
        return [self]

    @classmethod
    def check(cls, reader: TableReader) -> None:
        if reader.values.get("shell") and isinstance(reader.table.get("command"), list | tuple):
            reader.problem("command", "must be a string if shell = true")
