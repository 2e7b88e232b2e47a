"""Compare a value with the one that a reader would get.

Before a typed value is stored, the writer encodes it as JSON and decodes it again. `find_changes`
walks the original and the restored value together, and lists the differences, each with a severity
by which the caller warns or refuses. A *record* is a dataclass or a pydantic model. A `Place` is
the path to the current part, and knows its annotation.

`==` is not enough: it ignores time zones and fields with `compare=False`, and classes may override
it or lack it. Errors name the part and its class but never its content, which may be secret.
"""

from collections import defaultdict, deque
from collections.abc import Mapping, Set
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, Final

from tremula.values.typed_json import hints, models, records, times
from tremula.values.typed_json.changes import Severity, ValueChanged, warn_once
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS
from tremula.values.typed_json.places import KEYS, Part, Place, Root
from tremula.values.typed_json.shapes import schema_of
from tremula.values.zoned_json import PlainTime

_JSON_TYPES: Final = SCALARS | {list, dict, PlainTime}
_ADVICE: Final = (
    "store it in a field that is not private or excluded, and that serializers and validators"
    " leave as it is"
)


def find_changes(value: Any, restored: Any, hint: Any) -> list[ValueChanged]:
    """Return the parts that decoding with `hint` has not restored.

    Parts without an annotation may become JSON data.
    """
    root = Root(hint, [])
    try:
        _note_changes(value, restored, root)
    except Exception as error:  # `==` may raise anything, and private attributes may form a cycle
        root.changes.append(_change(root, f"reading the value back raised {error!r}"))
    return root.changes


def _note_changes(value: Any, restored: Any, place: Place) -> None:
    try:
        _compare(value, restored, place)
    except ValueChanged as change:
        place.changes.append(change)


def _compare(value: Any, restored: Any, place: Place) -> None:
    records.refuse_effect(value)
    if hasattr(type(value), "get_secret_value") and value != restored:
        problem = f"pydantic masks a {_name(type(value))}: read the secret in the step that uses it"
        raise _change(place, problem, Severity.CORRUPTED)
    if type(value) is type(restored):
        _compare_content(value, restored, place)
    else:
        _compare_converted(value, restored, place)


def _compare_part(value: Any, restored: Any, parent: Place, container: Any, step: Any) -> None:
    kind = type(value)
    if kind in SCALARS and kind is type(restored) and value == restored:
        return  # by far the most common case
    _note_changes(value, restored, Part(parent, container, step))


def _compare_converted(value: Any, restored: Any, place: Place) -> None:
    """Allow another class only where the annotation asks for it, or is missing."""
    allowed = [dict if hints.is_typed_dict(kind) else kind for kind, _ in place.alternatives()]
    was_json = type(value) in _JSON_TYPES
    is_json = type(restored) in _JSON_TYPES
    if type(value) in allowed and type(restored) in allowed:  # the wrong member of a union
        place.changes.append(_other_class(value, restored, place))
    if _can_stand_for(value, restored):
        _compare_content(value, restored, place)
    elif Any in allowed and is_json:
        _check_json_form(value, restored, place)
    elif was_json and not is_json and {Any, type(value)}.isdisjoint(allowed):
        return  # the writer gave JSON data for the annotation to parse
    else:
        _check_secrets(value, restored, place)
        raise _other_class(value, restored, place)


def _can_stand_for(value: Any, restored: Any) -> bool:
    """Whether the classes are so alike that only the content matters."""
    if _is_named(value) and _is_named(restored):
        # By name, because each simulated node has its own copy of a class.
        return _name(type(value)) in map(_name, type(restored).__mro__)
    if isinstance(value, Mapping):
        return isinstance(restored, Mapping)
    if isinstance(value, COLLECTIONS):
        return isinstance(restored, COLLECTIONS)
    return _name(type(value)) == _name(type(restored)) or (value == restored) is True


def _check_json_form(value: Any, data: Any, place: Place) -> None:
    """Check a part without an annotation for what must not get lost even there."""
    is_key = isinstance(place, Part) and place.step is KEYS
    if isinstance(value, bytes) or (type(value) in _JSON_TYPES and not is_key):
        raise _other_class(value, data, place)
    _check_secrets(value, data, place)


def _check_secrets(value: Any, data: Any, place: Place) -> None:
    if records.is_record(value) and isinstance(data, dict):
        for name, item in records.fields_of(value).items():
            may_be_secret = records.is_record(item) or hasattr(type(item), "get_secret_value")
            if may_be_secret and name in data:
                _compare_part(item, data[name], place, data, name)


def _compare_content(value: Any, restored: Any, place: Place) -> None:
    if isinstance(value, Enum) and isinstance(restored, Enum):
        _compare(value.value, restored.value, place)
    elif records.is_record(value) and records.is_record(restored):
        _compare_records(value, restored, place)
    elif isinstance(value, COLLECTIONS):
        _compare_collections(value, restored, place)
    elif isinstance(value, Mapping):
        _compare_mappings(value, restored, place)
    elif isinstance(value, datetime | time):
        _compare_times(value, restored, place)
    elif not records.has_equality(value):  # a custom type in a model
        _compare(object.__getstate__(value), object.__getstate__(restored), place)
    elif not _is_equal(value, restored):
        raise _change(place, f"it would be read with another value: {_ADVICE}")


def _compare_records(value: Any, restored: Any, place: Place) -> None:
    fields = records.fields_of(value) | records.private_data_of(value)
    found = records.fields_of(restored) | records.private_data_of(restored)
    if records.is_model(type(value)):
        _report_unset_fields(value)
    for name, item in fields.items():
        known = len(place.changes)
        if item is not None and found.get(name) is None:
            part = Part(place, restored, name)
            place.changes.append(_change(part, f"it would be lost: {_ADVICE}"))
        else:
            _compare_part(item, found.get(name), place, restored, name)
        if len(place.changes) > known and records.is_model(type(value)):
            _excuse_omissions(value, restored, name, place.changes[known:])


def _excuse_omissions(model: Any, restored: Any, name: str, changes: list[ValueChanged]) -> None:
    """Mark the changes of a field that the model's own JSON form asks for."""
    if name not in records.omitted_names(model):
        # A serializer may round a value. If the copy is written differently, a validator has
        # changed it again, as by hashing a hash.
        if schema_of(type(model)).writes_in_place:
            return
        options = {"mode": "json", "include": None if models.is_root(model) else {name}}
        if model.model_dump(**options) != restored.model_dump(**options):
            return
        changes = [each for each in changes if each.severity is Severity.LOST]
    for change in changes:
        change.severity = Severity.OMITTED


def _report_unset_fields(model: Any) -> None:
    """Warn of the fields that a partial update would overwrite.

    They cannot be left out: untyped readers need them, and a default factory would run again.
    """
    if getattr(type(model), "model_fields", {}).keys() - getattr(model, "model_fields_set", ()):
        warn_once(
            f"the unset fields of {_name(type(model))} arrive as set to their defaults: if it is a"
            " partial update, pass model_dump(exclude_unset=True)"
        )


def _compare_collections(value: Any, restored: Any, place: Place) -> None:
    _compare_lengths(value, restored, place)
    if isinstance(restored, deque) and getattr(value, "maxlen", None) not in (
        None,
        restored.maxlen,
    ):
        raise _change(place, "a deque would lose its maxlen: use a list")
    if isinstance(restored, Set):
        _compare_sets(value, restored, place)
        return
    for index, (item, found) in enumerate(zip(value, restored, strict=True)):
        _compare_part(item, found, place, restored, index)


def _compare_sets(value: Any, restored: Set[Any], place: Place) -> None:
    members = {each: each for each in restored}
    for index, item in enumerate(value):
        part = Part(place, restored, index)
        if item.__hash__ is not None and item in members:
            _compare(item, members[item], part)
        elif not any(_matches(item, each, part) for each in restored):
            problem = "it would be missing from its set: annotate its exact type"
            raise _change(
                part, problem, Severity.LOST if records.is_record(item) else Severity.CONVERTED
            )


def _matches(value: Any, restored: Any, place: Place) -> bool:
    known = len(place.changes)
    _note_changes(value, restored, place)
    is_unchanged = len(place.changes) == known
    del place.changes[known:]
    return is_unchanged


def _compare_mappings(value: Any, restored: Any, place: Place) -> None:
    _compare_lengths(value, restored, place)
    if (
        _has_default(value)
        and _has_default(restored)
        and value.default_factory() != restored.default_factory()
    ):
        problem = "a defaultdict would get another default: annotate it as a dict"
        place.changes.append(_change(place, problem))
    keys = {key: key for key in restored}
    for (key, item), key_at_position in zip(value.items(), restored, strict=True):
        found = keys.get(key, key_at_position)  # pydantic may reorder keys, and JSON converts them
        _compare_part(key, found, place, restored, KEYS)
        _compare_part(item, restored[found], place, restored, found)


def _has_default(mapping: Any) -> bool:
    return isinstance(mapping, defaultdict) and mapping.default_factory is not None


def _compare_lengths(value: Any, restored: Any, place: Place) -> None:
    if len(value) != len(restored):
        problem = f"{len(value)} items would be read as {len(restored)}: {_ADVICE}"
        raise _change(
            place, problem, Severity.CONVERTED if isinstance(restored, Set) else Severity.LOST
        )


def _compare_times(value: datetime | time, restored: datetime | time, place: Place) -> None:
    if times.zone_rules(value) != times.zone_rules(restored) or value.fold != restored.fold:
        raise _change(
            place, "it would lose its time zone or fold: convert it to UTC", Severity.CONVERTED
        )
    if value.isoformat() != restored.isoformat():
        raise _change(place, f"it would be read as another time or offset: {_ADVICE}")


def _is_equal(value: Any, restored: Any) -> bool:
    if isinstance(value, float | Decimal) and str(value) == str(restored):  # NaN too
        return True
    if hasattr(value, "tolist") and hasattr(restored, "tolist"):  # arrays compare item by item
        return bool(value.tolist() == restored.tolist())
    return bool(value == restored)


def _is_named(value: Any) -> bool:
    return records.is_record(value) or isinstance(value, Enum) or hasattr(value, "_fields")


def _name(kind: type) -> str:
    return kind.__name__.partition("[")[0]  # without the arguments of a generic model


def _other_class(value: Any, restored: Any, place: Place) -> ValueChanged:
    is_corrupted = isinstance(value, bytes) or (_is_named(value) and _is_named(restored))
    is_key = isinstance(place, Part) and place.step is KEYS
    return _change(
        place,
        f"{_name(type(value))} would be read as {_name(type(restored))}: annotate its exact type,"
        " and give similar classes of a union a Literal field",
        Severity.CORRUPTED if is_corrupted and not is_key else Severity.CONVERTED,
    )


def _change(place: Place, problem: str, severity: Severity = Severity.LOST) -> ValueChanged:
    where = "" if isinstance(place, Root) else f"{place.path()}: "
    return ValueChanged(where + problem, severity)
