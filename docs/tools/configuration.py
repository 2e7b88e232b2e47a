"""Generate the configuration reference from the declarations of the keys."""

import inspect
import json
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING
from pathlib import Path
from typing import Any, Final

from cluster.core.config.reference import FILE_KEYS
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.keys import KEYS
from hooks.configuration.tables import (
    ConfigKey,
    describe_range,
    keys_of,
    spelling_of,
    written_names,
)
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
- **JSON output** has durations in milliseconds, as in `debounce_ms`. It has `backoff` as
  `retry_pauses`, `rate` as `rate_limit`, and `max_attempts` as `retry_count`, which is one less.
"""
_TUNING_SECTIONS: Final = ("raft", "limits")
_TUNING_INTRODUCTION: Final = """\
## Tuning

The defaults of these sections suit most clusters. Change `[raft]` for a slow network or disk, and a
limit when a message or a runbook names it.
"""
_INTERNAL_INTRODUCTION: Final = """\
## Internal tuning

These keys size a node's own batches, caches and timers. Keep their defaults, unless you are working
on Tremula or a message names one. They go into the same sections of the file as the keys above.
"""
_INTERNAL: Final = tomllib.loads(Path(__file__).with_name("internal.toml").read_text())["tuning"]


def render_reference() -> str:
    """Return the reference for all keys as Markdown, without a title."""
    usual = {name: key for name, key in FILE_KEYS.items() if name not in _TUNING_SECTIONS}
    tuning = {name: FILE_KEYS[name] for name in _TUNING_SECTIONS}
    return "\n".join(
        [
            _INTRODUCTION,
            *_render_sections(usual, "", heading="##"),
            _TUNING_INTRODUCTION,
            *_render_sections(tuning, "", heading="###"),
            _INTERNAL_INTRODUCTION,
            *_render_internal(),
        ]
    )


def _render_internal() -> Iterator[str]:
    for path, names in _INTERNAL.items():
        keys: Mapping[str, ConfigKey] = FILE_KEYS
        for section in path.split("."):
            keys = keys[section].parser.keys or {}
        internal = {name: keys[name] for name in names}
        yield f"### Internal keys of `[{path}]`\n\n{_render_table(internal)}"


def _render_sections(keys: Mapping[str, ConfigKey], prefix: str, heading: str) -> Iterator[str]:
    for name, key in keys.items():
        if (inner := key.parser.keys) is None:
            continue
        path = prefix + name
        rows = keys_of(HandlerDefinition) if inner is KEYS else inner
        rows = {name: each for name, each in rows.items() if name not in _INTERNAL.get(path, ())}
        if plain := {name: each for name, each in rows.items() if each.parser.keys is None}:
            header = f"[{path}]" if key.parser.type == "table" else f"[[{path}]]"
            yield f"{heading} `{header}`\n\n{key.description}\n\n{_render_table(plain)}"
        for kind in HandlerType if inner is KEYS else ():
            settings = kind.settings
            summary = f"{inspect.getdoc(settings)} `{settings.required_key}` is required."
            yield f'### `type = "{kind}"`\n\n{summary}\n\n{_render_table(keys_of(settings))}'
        yield from _render_sections(inner, f"{path}.", heading)


def _render_table(keys: Mapping[str, ConfigKey]) -> str:
    lines = ["| Key | Type | Default | Description |", "|---|---|---|---|"]
    for written, name in written_names(keys).items():
        key = keys[name]
        spelling = spelling_of(name, key)
        is_duration = spelling is not None and spelling.is_duration
        kind = "duration" if is_duration else key.parser.type
        default = _render_default(key.default, "duration" in kind)
        minimum, maximum = key.parser.bounds or (0, None)
        maximum = None if maximum == INTEGER_MAX else maximum
        if key.spelling and key.spelling.offset and maximum:
            minimum += key.spelling.offset
            maximum += key.spelling.offset
            default = f"`{int(str(key.default)) + key.spelling.offset}`"
        if minimum or maximum:
            show = format_duration if is_duration else str
            kind += f" {describe_range(minimum, maximum, show)}"
        lines.append(f"| `{written}` | {kind} | {default} | {key.description} |")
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
