"""Read a result whose pydantic model requires a field that it excludes from its JSON.

The field was never stored, often because it is a secret. The reader gets the model without that
attribute, as from `model_construct`, so code that needs it fails instead of using a made-up value.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

IS_RESULT: Final = ContextVar("is_result", default=False)
"""Whether the data was written by the same class. Other data must have all required fields."""
_NOT_SCHEMAS: Final = ("default", "metadata", "serialization", "expected")


@lru_cache(1_024)
def validator_of(kind: Any) -> Any:
    """Return a validator that skips these fields at any depth, or None if there is none."""
    names: list[str] = []
    schema = _relax(dict(getattr(kind, "__pydantic_core_schema__", {})), names)
    if not names:
        return None
    from pydantic_core import SchemaValidator  # installed with the model

    try:
        return SchemaValidator(schema, _use_prebuilt=False)  # or it takes those of the classes
    except TypeError:  # pydantic before 2.13
        return None


def _relax(part: Any, names: list[str]) -> Any:
    """Copy a part of a core schema, and add the fields that it now skips to `names`."""
    if type(part) in (list, tuple):
        return type(part)(_relax(each, names) for each in part)
    if type(part) is not dict:
        return part
    is_schema = isinstance(part.get("type"), str)  # and not the fields of a class, by name
    known = len(names)
    copy = {
        key: item if is_schema and key in _NOT_SCHEMAS else _relax(item, names)
        for key, item in part.items()
    }
    if part.get("type") == "model-fields":
        for name, field in copy["fields"].items():
            is_excluded = field.get("serialization_exclude") or "serialization_exclude_if" in field
            if is_excluded and field["schema"]["type"] != "default":
                field["schema"] = _omitted_if_absent(field["schema"])
                names.append(name)
    elif part.get("type") == "model" and len(names) > known:
        copy["custom_init"] = False  # it would call the validator of the class
    elif part.get("type") in ("function-before", "function-after"):
        function = _unless_it_needs(names, part["function"]["function"])
        copy["function"] = {**part["function"], "function": function}
    return copy


def _omitted_if_absent(schema: Any) -> Any:
    from pydantic_core import PydanticOmit, core_schema

    absent = object()

    def validate(data: Any, handler: Callable[[Any], Any]) -> Any:
        if data is absent:
            raise PydanticOmit
        return handler(data)

    return core_schema.with_default_schema(
        core_schema.no_info_wrap_validator_function(validate, schema),
        default_factory=lambda: absent,
        validate_default=True,
    )


def _unless_it_needs(names: list[str], function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a validator that may read a skipped field. The writer's value has already passed it."""

    def validate(value: Any, *info: Any) -> Any:
        try:
            return function(value, *info)
        except AttributeError as error:
            if error.name not in names:
                raise
        except KeyError as error:
            if not (error.args and error.args[0] in names):
                raise
        return value

    return validate
