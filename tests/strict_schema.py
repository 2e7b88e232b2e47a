"""Validate values against a JSON Schema so that undeclared fields fail."""

from typing import Any

from jsonschema import Draft202012Validator, validators
from jsonschema.exceptions import best_match

_TYPES = Draft202012Validator.TYPE_CHECKER.redefine("bytes", lambda _, value: type(value) is bytes)
_Validator = validators.extend(Draft202012Validator, type_checker=_TYPES)


class StrictSchemas:
    """Named schemas, and values that are checked against schemas which refer to them."""

    def __init__(self, named: dict[str, Any]) -> None:
        self._components = {"schemas": _closed(named)}

    def problem(self, value: Any, schema: dict[str, Any]) -> str | None:
        """Return why a value does not match a schema, or None."""
        validator = _Validator({**_closed(schema), "components": self._components})
        error = best_match(validator.iter_errors(value))
        return error and f"{error.json_path}: {error.message[:300]}"


def _closed(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_closed(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    closed = {"additionalProperties": False} if "properties" in schema else {}
    return closed | {key: _closed(each) for key, each in schema.items()}
