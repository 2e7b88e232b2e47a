"""Generate the configuration reference from the declarations of the keys."""

import inspect
import json
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING
from pathlib import Path
from typing import Any, Final

from cluster.core.config.reference import FILE_KEYS
from docs.tools.tables import table
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.durations import without_unit
from hooks.configuration.keys import KEYS
from hooks.configuration.tables import ConfigKey, describe_range, keys_of, other_names
from tremula.limits.events import INTEGER_MAX
from tremula.net.address import Address
from tremula.values.units import format_duration

_INTRODUCTION: Final = """\
A node reads one TOML file. `cluster config check FILE` reports all of its problems at once.

- **Durations** are strings such as `"500ms"`, `"5s"` or `"1h30m"`.
- **Relative paths** start at the directory of the file that contains them.
- **Environment variables** override single keys: `TREMULA__RAFT__HEARTBEAT=100ms`. Write strings
  without quotes, and other values as TOML. A key of a nested section is
  `TREMULA__HOOKS__WEBHOOKS__OPEN_NETWORKS`.
- **`include = "hooks.toml"`**, before all sections, adds the sections of another file.
- **The [project settings](workers.md#project-settings)**, such as `loop`, may also stand before
  all sections. The same keys in `[hooks]` win.
- **Ranges** of handler keys are those under the default `[limits.hooks]`.
- **A key that is not listed here** may be an [older form](older-forms.md).
"""
_TUNING_INTRODUCTION: Final = """\
## Internal tuning

These keys size a node's own batches, caches and timers. Keep their defaults, unless you are working
on Tremula or a message names one. They go into the same sections of the file as the keys above.
"""
_TUNING: Final = tomllib.loads(Path(__file__).with_name("internal.toml").read_text())["tuning"]


def render_reference() -> str:
    """Return the reference for all keys as Markdown, without a title."""
    return "\n".join([_INTRODUCTION, *_render_sections(FILE_KEYS, ""), *_render_tuning()])


def render_older_keys() -> str:
    """Return a table of the names that the reference leaves out."""
    rows = [(f"`{older}`", f"`{name}`") for name, older in sorted(set(_renamed(FILE_KEYS)))]
    return table(("Older form", "Recommended form"), rows)


def _renamed(keys: Mapping[str, ConfigKey]) -> Iterator[tuple[str, str]]:
    yield from other_names(keys).items()
    for key in keys.values():
        yield from _renamed(key.parser.keys or {})


def _render_tuning() -> Iterator[str]:
    yield _TUNING_INTRODUCTION
    for path, names in _TUNING.items():
        keys: Mapping[str, ConfigKey] = FILE_KEYS
        for section in path.split("."):
            keys = keys[section].parser.keys or {}
        tuning = {name: keys[name] for name in names}
        yield f"### Tuning in `[{path}]`\n\n{_render_table(tuning)}"


def _render_sections(keys: Mapping[str, ConfigKey], prefix: str) -> Iterator[str]:
    for name, key in keys.items():
        if (inner := key.parser.keys) is None:
            continue
        path = prefix + name
        rows = keys_of(HandlerDefinition) if inner is KEYS else inner
        rows = {name: each for name, each in rows.items() if name not in _TUNING.get(path, ())}
        if plain := {name: each for name, each in rows.items() if each.parser.keys is None}:
            header = f"[{path}]" if key.parser.type == "table" else f"[[{path}]]"
            yield f"## `{header}`\n\n{key.description}\n\n{_render_table(plain)}"
        for kind in HandlerType if inner is KEYS else ():
            settings = kind.settings
            summary = f"{inspect.getdoc(settings)} `{settings.required_key}` is required."
            yield f'### `type = "{kind}"`\n\n{summary}\n\n{_render_table(keys_of(settings))}'
        yield from _render_sections(inner, f"{path}.")


def _render_table(keys: Mapping[str, ConfigKey]) -> str:
    durations = without_unit(keys).values()
    recommended = {older: name for name, older in other_names(keys).items()}
    lines = ["| Key | Type | Default | Description |", "|---|---|---|---|"]
    for name, key in keys.items():
        kind = "duration" if name in durations else key.parser.type
        default = _render_default(key.default, "duration" in kind)
        minimum, maximum = key.parser.bounds or (0, None)
        maximum = None if maximum == INTEGER_MAX else maximum
        if key.spelling and key.spelling.offset and maximum:
            minimum += key.spelling.offset
            maximum += key.spelling.offset
            default = f"`{int(str(key.default)) + key.spelling.offset}`"
        if minimum or maximum:
            show = format_duration if name in durations else str
            kind += f" {describe_range(minimum, maximum, show)}"
        lines.append(
            f"| `{recommended.get(name, name)}` | {kind} | {default} | {key.description} |"
        )
    return "\n".join(lines) + "\n"


def _render_default(default: Any, is_duration: bool) -> str:
    if default is MISSING:
        return "required"
    if default in (None, (), {}, ""):
        return "none"
    if isinstance(default, Address):
        default = str(default)
    elif is_duration and isinstance(default, tuple):
        default = [format_duration(each) for each in default]
    elif is_duration:
        default = format_duration(default)
    return f"`{json.dumps(default)}`"
