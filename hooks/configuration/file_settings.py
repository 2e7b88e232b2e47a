"""Settings of `file` handlers, which render a file on every node from the members or from keys."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar, Final

from hooks.configuration.parsers import (
    boolean,
    check_count,
    choice,
    integer,
    is_integer,
    path_string,
    short_string,
    size_problem,
    sorted_items,
    string,
    string_table,
    variable_names,
)
from hooks.configuration.shell_settings import ShellSettings, check_arguments
from hooks.configuration.tables import TableReader, invalid, parser, setting
from hooks.configuration.terms import OrderBy, Scope
from hooks.configuration.type_settings import (
    KEYS_PATTERN,
    PREFIX_BYTES_MAX,
    TypeSettings,
    key_filter,
)
from tremula.events.topics import closest

MEMBERS: Final = "members"  # the only `source` that is not a key prefix
_MEMBERS_PATTERN: Final = "hooks.cluster.>"
_DEBOUNCE_MS: Final = 200  # a burst of changes causes one rendering
_TEMPLATE_DEBOUNCE_MS_MAX: Final = 500  # constant changes must not keep a dead service listed
TEMPLATE_FILTER: Final = (
    'event.topic.startsWith("hooks.kv.") || event.topic.startsWith("hooks.cluster.")'
)
"""The default filter of a template. Each node narrows it to the data that the template read."""
FILE_PLACEHOLDER: Final = re.compile(r"(?<!\$)\{file\}")  # `${file}` is a variable of the shell
_SHELL: Final = ("sh", "-c")
_DOMAIN: Final = re.compile(r"([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?\.)*[A-Za-z0-9-]{1,63}")
_DOMAIN_BYTES_MAX: Final = 253
_LABEL: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_LABEL_VALUE_BYTES_MAX: Final = 1_024
_READABLE: Final = 0o400
_MODE_BITS: Final = 0o775
_OCTAL: Final = re.compile(r"(0o)?[0-7]+")
_MISTAKEN_DECIMALS: Final = (400, 440, 444, 500)  # the others exceed the mode bits


class Renderer(StrEnum):
    """The format of a rendered file."""

    HOSTS = "hosts"  # an address and a name on each line, as in /etc/hosts
    FILE_SD = "file_sd"  # targets for Prometheus's file-based service discovery


_RENDERER_OF_KEY: Final[Mapping[str, Renderer]] = {
    "domain": Renderer.HOSTS,
    "block": Renderer.HOSTS,
    "port": Renderer.FILE_SD,
    "labels": Renderer.FILE_SD,
}


def _path_problem(path: str) -> str | None:
    is_directory = path.rpartition("/")[2] in ("", ".", "..")
    return "expected the path of a file, not of a directory" if is_directory else None


def _reject_misspelled_source(source: str) -> str:
    if source != MEMBERS and closest(source, (MEMBERS,)):
        raise invalid("if this is a key prefix, end it with a separator", MEMBERS)
    return source


def _domain_problem(domain: str) -> str | None:
    is_valid = _DOMAIN.fullmatch(domain) and len(domain) <= _DOMAIN_BYTES_MAX
    return None if is_valid else 'expected a domain name such as "cluster.internal"'


@parser("table of strings")
def _labels(value: object, reader: TableReader) -> tuple[tuple[str, str], ...]:
    """Accept target labels with names that are valid in Prometheus."""
    labels = string_table.parse(value, reader)
    for name, content in labels.items():
        if not _LABEL.fullmatch(name):
            raise ValueError(f"invalid label name {name!r}: use A-Z a-z 0-9 _, and no digit first")
        if problem := size_problem(content, _LABEL_VALUE_BYTES_MAX):
            raise ValueError(f"{name}: {problem}")
    check_count(labels, "labels", reader.limits.labels_max)
    return sorted_items(labels)


@parser("octal integer or string")
def _mode(value: Any, reader: TableReader) -> object:
    """Accept safe permissions. This also catches a decimal meant as octal: 644 is 0o1204."""
    mode = int(value, 8) if isinstance(value, str) and _OCTAL.fullmatch(value) else value
    is_safe = is_integer(mode, 0, _MODE_BITS) and not mode & ~_MODE_BITS and mode & _READABLE
    if not is_safe or value in _MISTAKEN_DECIMALS:
        raise ValueError(
            "expected permissions such as 0o644 or 0o600: only the owner and the group may write,"
            " the owner must be able to read, and special bits are not allowed"
        )
    return mode


@parser("string or array of strings")
def _command(value: object, reader: TableReader) -> tuple[str, ...]:
    is_script = isinstance(value, str) and value.strip()
    return check_arguments((*_SHELL, value) if is_script else value, reader)


def _check_problem(arguments: tuple[str, ...]) -> str | None:
    if any(map(FILE_PLACEHOLDER.search, arguments)):
        return None
    return "must contain {file}, or it would check the old file"


@dataclass(frozen=True, slots=True, kw_only=True)
class FileSettings(TypeSettings):
    """The handler renders a file on every node. It defaults to `scope = "node"`,
    `order_by = "handler"` and `debounce = "200ms"`. Without a `pattern`, it runs whenever its
    `source`, or the data that its `template` reads, changes."""

    required_key: ClassVar = "path"

    path: str | None = setting(path_string.checked(_path_problem), None, "The file to render.")
    template: str | None = setting(
        path_string, None, "A Jinja2 template file, instead of `renderer` and `source`."
    )
    check_command: tuple[str, ...] = setting(
        _command.checked(_check_problem),
        (),
        "A command that must succeed before the file is replaced. `{file}` is the path of the new"
        " content. A string runs through `sh -c`, and an array runs directly.",
    )
    reload_command: tuple[str, ...] = setting(
        _command, (), "A command that runs after the content has changed, until it succeeds."
    )
    env: tuple[str, ...] = setting(
        variable_names, (), "The only environment variables of the node that the commands inherit."
    )
    renderer: Renderer = setting(
        choice(Renderer),
        Renderer.HOSTS,
        "`hosts` writes an address and a name on each line. `file_sd` writes Prometheus targets.",
    )
    source: str = setting(
        short_string(PREFIX_BYTES_MAX).then(_reject_misspelled_source),
        MEMBERS,
        "`members` for the cluster's members, or the prefix of the keys to render.",
    )
    domain: str | None = setting(
        string.checked(_domain_problem), None, "For `hosts`: a domain to append to each name."
    )
    port: int | None = setting(
        integer(1, 65_535), None, "For `file_sd`: the port of targets that have none."
    )
    labels: tuple[tuple[str, str], ...] = setting(
        _labels, (), "For `file_sd`: labels to add to every target."
    )
    mode: int | None = setting(
        _mode,
        None,
        "File permissions, at most `0o775`. By default an existing file keeps its permissions and a"
        " new one gets `0o644`.",
    )
    block: bool = setting(
        boolean, False, "For `hosts`: manage only a block of lines in a shared file."
    )
    overwrite: bool = setting(boolean, False, "Replace the file even if no handler created it.")

    def commands(self) -> list[ShellSettings]:
        """Return the check and reload commands, in the form that `[hooks.shell]` restricts."""
        commands = filter(None, (self.check_command, self.reload_command))
        return [ShellSettings(command=command, env=self.env) for command in commands]

    @classmethod
    def add_defaults(cls, values: dict[str, Any]) -> None:
        values.setdefault("scope", Scope.NODE)
        values.setdefault("order_by", OrderBy.HANDLER)
        if "template" in values and not values.keys() & {"throttle_ms", "debounce_ms"}:
            values.setdefault("debounce_ms_max", _TEMPLATE_DEBOUNCE_MS_MAX)
        if not values.get("throttle_ms"):
            values.setdefault("debounce_ms", _DEBOUNCE_MS)
        source = values.get("source", MEMBERS)
        if "pattern" not in values and "template" in values:
            values["pattern"] = "hooks.>"
            values.setdefault("filter", TEMPLATE_FILTER)
        elif "pattern" not in values:
            values["pattern"] = _MEMBERS_PATTERN if source == MEMBERS else KEYS_PATTERN
            if source != MEMBERS:
                # Otherwise every write of an unrelated key would delay the next rendering.
                values.setdefault("filter", key_filter(source))

    @classmethod
    def check(cls, reader: TableReader) -> None:
        table, values = reader.table, reader.values
        for key in ("renderer", "source", *_RENDERER_OF_KEY):
            renderer = _RENDERER_OF_KEY.get(key)
            if key in table and "template" in table:
                reader.problem(key, "cannot be combined with template, which defines the content")
            elif key in table and renderer not in (None, values.get("renderer", Renderer.HOSTS)):
                reader.problem(key, f'requires renderer = "{renderer}"')
        if table.keys() >= {"template", "filter"} and "pattern" not in table:
            reader.problem("filter", "requires pattern; omit both to follow the template")
        if "env" in table and not table.keys() & {"check_command", "reload_command"}:
            reader.problem("env", "has no effect without check_command or reload_command")
        if "template" in values and values["template"] == values.get("path"):
            reader.problem("path", "must not be the template itself")
        if values.get("block") and values.get("overwrite"):
            reader.problem("overwrite", "cannot be combined with block, which keeps other lines")
        if values["scope"] is not Scope.NODE:
            reader.problem("scope", 'must be "node": every node renders the file')
        if values["order_by"] is not OrderBy.HANDLER:
            reader.problem("order_by", 'must be "handler": all events update the same file')
        for key in ("batch_max", "batch_wait_ms"):
            if key in table:
                reader.problem(key, "has no effect on a file handler; use debounce instead")
