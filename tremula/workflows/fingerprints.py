"""Checksums of the arguments of steps, which show when a replay passes other ones.

Equal data must give the same checksum in every process. Objects that are not data, such as a
connection, count only by their class.
"""

import dataclasses
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final
from uuid import UUID
from zlib import crc32

from tremula.effects import Effect
from tremula.values import zoned_json

_AS_TEXT: Final = (date, time, timedelta, Decimal, UUID, PurePath, Enum)
_IMMUTABLE: Final = (str, int, float, bytes, *_AS_TEXT)


def of_step(function: Callable[..., Any], arguments: Sequence[object]) -> int:
    """Return the checksum of a step's arguments, also those in a partial or a lambda. Hot path."""
    values = list(arguments)
    while isinstance(function, partial):
        values = [*function.args, *values, *sorted(function.keywords.items())]
        function = function.func
    if isinstance(function, FunctionType) and function.__name__ == "<lambda>":
        values += [each for each in _captured_by(function) if isinstance(each, _IMMUTABLE)]
    return of_values(values) if values else 0


def of_values(values: Iterable[object]) -> int:
    return crc32("\n".join(map(_as_text, values)).encode())


def of_children(jobs: Iterable[Effect]) -> int:
    """Return the checksum of the payloads of children, in order."""
    checksum = 0
    for job in jobs:
        for argument in job.arguments:
            if isinstance(argument, bytes):
                checksum = crc32(zoned_json.without_escapes(argument) + b"\n", checksum)
    return checksum


def _captured_by(function: FunctionType) -> list[object]:
    values = list(function.__defaults__ or ())
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable is not assigned yet
            values.append(cell.cell_contents)
    return values


def _as_text(value: object) -> str:
    try:
        return _ENCODER.encode(value)
    except Exception:  # a cycle, keys that JSON lacks, or a property that raises
        return type(value).__name__


def _as_data(value: Any) -> object:
    if isinstance(value, _AS_TEXT):
        return str(value)
    if isinstance(value, bytes | bytearray):
        return crc32(value)
    if isinstance(value, set | frozenset):
        return sorted(map(_as_text, value))
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(type(value), "model_dump"):
        # Defaults are left out, here and below, so that a deploy can add a field.
        defaults = {name: field.default for name, field in type(value).model_fields.items()}
    elif dataclasses.is_dataclass(type(value)) and not hasattr(value, "fencing_token"):
        defaults = {field.name: field.default for field in dataclasses.fields(value)}
    else:  # including a job's context, which differs in each attempt
        return type(value).__name__
    fields = {name: getattr(value, name) for name in defaults}
    return {name: item for name, item in fields.items() if item != defaults[name]}


_ENCODER: Final = json.JSONEncoder(sort_keys=True, default=_as_data)
