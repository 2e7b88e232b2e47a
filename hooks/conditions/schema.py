"""JSON Schema as a condition: validate the value or payload of an event.

A schema is accepted only if its cost is bounded (`hooks.conditions.schema_cost`): it is not
recursive, and its patterns run on a linear-time engine. Nothing is ever fetched. Pure code, no I/O.

With `inline`, the caller is on the node's event loop. Work that may be too slow there raises
`TooCostly`, and the caller repeats it in a worker process (`evaluator`).
"""

import json
import re
from functools import lru_cache
from math import inf
from typing import TYPE_CHECKING, Any, Final

from hooks.conditions.condition import ConditionFailed, truncate_error
from hooks.conditions.schema_cost import SchemaError, cost_of, escape_pointer, has_extreme_numbers
from hooks.conditions.variables import NotJson, TooCostly, ValueUnavailable, Variables
from hooks.limits import (
    CONDITION_JSON_BYTES_MAX,
    SCHEMAS_CACHED_MAX,
    SUBSCHEMAS_MAX,
)
from tremula.events.event import VALUE_OR_PAYLOAD
from tremula.runtime.api.delivery import Delivery

if TYPE_CHECKING:
    import jsonschema_rs

INLINE_NS_MAX: Final = 20_000_000  # estimate for compiling, or for one payload, in the event loop
ERROR_NS_MAX: Final = 5 * 10**9  # estimate for building one error; within the worker's limits
PATTERN_BYTES_MAX: Final = 32 << 20  # of one compiled pattern; `^\p{L}{1,255}$` needs 12 MiB
_POINTER_BYTES_MAX: Final = 128
_MESSAGE_BYTES_MAX: Final = 256
# These find a back-reference or look-around, and a repetition such as {2,5}. The first alternative
# of each skips other escapes.
_BACKTRACKING: Final = re.compile(r"\\[^1-9k]|(?P<found>\\[1-9k]|\(\?<?[=!])", re.DOTALL)
_COUNT: Final = re.compile(r"\\.(?:\{[^{}]*\})?|\{(?P<least>[0-9]+)(?:,(?P<most>[0-9]*))?\}")


class Schema:
    """A schema. It is compiled when it is first used."""

    def __init__(self, text: str) -> None:
        """Raises SchemaError."""
        try:
            self._root = json.loads(text)
            if not isinstance(self._root, dict):
                raise SchemaError("a JSON Schema is an object")
            self._cost = cost_of(self._root)
        except RecursionError:
            raise SchemaError("is nested too deeply") from None
        except SchemaError as error:
            raise SchemaError(
                _truncate_middle(str(error), _POINTER_BYTES_MAX + _MESSAGE_BYTES_MAX)
            ) from None
        except (ValueError, OverflowError) as error:
            raise SchemaError(truncate_error(f"is not JSON: {error}")) from error
        if (parts := self._cost.parts) > SUBSCHEMAS_MAX:
            raise SchemaError(
                truncate_error(
                    f"has {parts:,} parts with all that it refers to, at most {SUBSCHEMAS_MAX}"
                )
            )
        if self._cost.comparisons and has_extreme_numbers(json.dumps(self._root).encode()):
            self._cost.compile_us = inf
        self._cheap_bytes = self._cost.bytes_within(INLINE_NS_MAX)
        self._validator: jsonschema_rs.Validator | SchemaError | None = None

    def compile(self, inline: bool = False) -> jsonschema_rs.Validator | SchemaError:
        """Return the validator, or why there is none. With `inline` it may raise TooCostly."""
        if inline and self._cost.compile_us * 1_000 > INLINE_NS_MAX:
            raise TooCostly
        if self._validator is None:
            self._validator = _validator(self._root)
        return self._validator

    def decide(self, delivery: Delivery, inline: bool = False) -> bool | str | ConditionFailed:
        """Return True, or what is invalid and where, or why the payload cannot be validated. With
        `inline` it may raise TooCostly. Hot path."""
        validator = self.compile(inline)
        if isinstance(validator, SchemaError):
            return _unsupported_schema(validator)
        payload = delivery.event.data[VALUE_OR_PAYLOAD]
        if not isinstance(payload, bytes):
            payload = b""  # `Variables` rejects it below
        if len(payload) > CONDITION_JSON_BYTES_MAX:
            return ConditionFailed(f"a schema validates at most {CONDITION_JSON_BYTES_MAX} bytes")
        if (
            inline
            and len(payload) > self._cheap_bytes
            and self._cost.validation_ns(payload) > INLINE_NS_MAX
        ):
            raise TooCostly
        try:
            found: Any = Variables(delivery).value("json")
        except NotJson as not_json:
            return truncate_error(str(not_json))
        except ValueUnavailable as unknown:
            return ConditionFailed(truncate_error(str(unknown)))
        try:
            # With anyOf or oneOf, building the error can cost much more than the validation.
            if self._cost.has_branches:
                if validator.is_valid(found):
                    return True
                if (error_ns := self._cost.error_ns(payload)) > ERROR_NS_MAX:
                    return (
                        "the value does not match the schema, and is too large to locate the error"
                    )
                if inline and error_ns > INLINE_NS_MAX:
                    raise TooCostly
            validator.validate(found)
        except TooCostly:
            raise
        except BaseException as error:
            _reraise_unless_library_error(error)
            if hasattr(error, "instance_path"):
                return _format_error(error)
            return ConditionFailed(truncate_error(f"the schema cannot be evaluated: {error}"))
        return True


def schema_problem(text: str, inline: bool = False) -> str | None:
    """Return what is wrong with a schema, or None. With `inline` it may raise TooCostly."""
    try:
        found = _parsed(text).compile(inline)
    except SchemaError as error:
        return str(error)
    return str(found) if isinstance(found, SchemaError) else None


def schema(text: str) -> Schema | ConditionFailed:
    """Return a rule's cached schema, or ConditionFailed if this release rejects it."""
    try:
        return _parsed(text)
    except SchemaError as error:
        return _unsupported_schema(error)


_parsed: Final = lru_cache(SCHEMAS_CACHED_MAX)(Schema)


def _unsupported_schema(error: SchemaError) -> ConditionFailed:
    return ConditionFailed(truncate_error(f"the schema is invalid in this release: {error}"))


def _validator(root: dict[str, Any]) -> jsonschema_rs.Validator | SchemaError:
    # Import here, so that nodes without schemas do not load the library.
    import jsonschema_rs

    try:
        return jsonschema_rs.validator_for(
            root,
            validate_formats=True,
            pattern_options=jsonschema_rs.RegexOptions(size_limit=PATTERN_BYTES_MAX),
            offline=True,
        )
    except BaseException as error:
        _reraise_unless_library_error(error)
        pattern = getattr(error, "instance", None)
        if getattr(getattr(error, "kind", None), "format", None) == "regex":
            return SchemaError(
                _format_error(error, f"the pattern {_pattern_problem(str(pattern))}")
            )
        return SchemaError(_format_error(error))


def _pattern_problem(pattern: str) -> str:
    """Explain why a pattern does not compile. The library says "not a regex" for every cause."""
    import jsonschema_rs

    def compiles(text: str) -> bool:
        try:
            jsonschema_rs.validator_for(
                {"pattern": text},
                pattern_options=jsonschema_rs.RegexOptions(size_limit=PATTERN_BYTES_MAX),
            )
        except jsonschema_rs.ValidationError:
            return False
        return True

    def once(count: re.Match[str]) -> str:
        least, most = count["least"], count["most"]
        return count[0] if least is None or (most and float(most) < float(least)) else "{1}"

    quoted = json.dumps(pattern, ensure_ascii=False)
    if any(part["found"] for part in _BACKTRACKING.finditer(pattern)):
        return f"{quoted} uses a look-around or a back-reference, which is not supported"
    if (unrepeated := _COUNT.sub(once, pattern)) != pattern and compiles(unrepeated):
        return (
            f"{quoted} compiles to more than {PATTERN_BYTES_MAX >> 20} MiB; use maxLength"
            " instead of a large counted repetition"
        )
    return (
        f"{quoted} is not in the syntax of Rust's regex crate; escape a literal {{ or [, and a -"
        " inside a set"
    )


def _format_error(error: Any, message: str | None = None) -> str:
    """Format an error within the size limits, like `/price: "a" is not of type "number"`."""
    pointer = "".join(
        f"/{escape_pointer(str(part))}" for part in getattr(error, "instance_path", ())
    )
    message = _truncate_middle(
        message or getattr(error, "message", None) or str(error), _MESSAGE_BYTES_MAX
    )
    return f"{_truncate_middle(pointer, _POINTER_BYTES_MAX)}: {message}" if pointer else message


def _truncate_middle(text: str, bytes_max: int) -> str:
    """Truncate in the middle, because a message starts with the value and ends with the problem."""
    encoded = text.encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    half = bytes_max // 2 - 2
    head, tail = encoded[:half], encoded[-half:]
    return f"{head.decode(errors='ignore')}...{tail.decode(errors='ignore')}"


def _reraise_unless_library_error(error: BaseException) -> None:
    """Re-raise exceptions that end the task or process.

    A panic in the library is not an Exception subclass, but is treated as an ordinary error.
    """
    if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
        raise error
