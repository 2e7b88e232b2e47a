"""Parse `[[hooks.capture]]`, the initial capture rules of a cluster. Pure code, no I/O."""

from collections.abc import Mapping
from dataclasses import MISSING
from typing import Final

from hooks.capture import MODES, TRUNCATED, PrefixRule, complete
from hooks.configuration.parsers import any_string, choice, integer, size_problem
from hooks.configuration.tables import ConfigKey, TableArray, TableReader
from hooks.configuration.terms import Path, Problem
from hooks.limits import HookLimits
from tremula.limits.events import (
    CAPTURE_BYTES_DEFAULT,
    CAPTURE_BYTES_MAX,
    CAPTURE_PREFIX_BYTES_MAX,
    CAPTURE_RULES_MAX,
)

_KEYS: Final = {
    "prefix": ConfigKey(
        any_string.checked(lambda prefix: size_problem(prefix, CAPTURE_PREFIX_BYTES_MAX)),
        "The key prefix. The rule with the longest matching prefix applies.",
        MISSING,
    ),
    "mode": ConfigKey(
        choice(MODES),
        "What the log keeps: the whole value, its first bytes, its SHA-256 and size, or its size.",
        MISSING,
    ),
    "bytes": ConfigKey(
        integer(1, CAPTURE_BYTES_MAX), "For `truncated`: the bytes to keep.", CAPTURE_BYTES_DEFAULT
    ),
}


def _parse_rule(
    table: Mapping[str, object], path: Path, limits: HookLimits
) -> tuple[PrefixRule | None, list[Problem]]:
    reader = TableReader(table, _KEYS, path, limits)
    values = reader.values
    if "bytes" in values and values.get("mode", TRUNCATED) != TRUNCATED:
        reader.problem("bytes", f'requires mode = "{TRUNCATED}"')
    if reader.problems:
        return None, reader.problems
    return complete(values["prefix"], values["mode"], values.get("bytes")), []


CAPTURE_RULES: Final = TableArray(
    "[[hooks.capture]]", _KEYS, _parse_rule, lambda limits: CAPTURE_RULES_MAX, unique_key="prefix"
)
