"""Store the exceptions that a step declares with `raises`, and build them again in each replay.

The stored form is JSON: `{"class": NAME, "args": [...], "attributes": {...}, "untyped": {...}}`.
The name only selects among the classes that the code declares, so stored data never loads a class.
An attribute that is JSON data stays untyped: the constructor may have converted its argument.
"""

from typing import Any

from tremula.runtime.calls.results import limited_json
from tremula.values import typed_json, zoned_json
from tremula.values.typed_json.hints import UnknownName, attribute_annotation


class DeclaredErrors:
    """The classes of a step's option `raises`."""

    def __init__(self, raises: object) -> None:
        """Raises TypeError or ValueError."""
        self._classes: dict[str, type[Exception]] = {}
        for kind in raises if isinstance(raises, tuple) else (raises,):
            if not (isinstance(kind, type) and issubclass(kind, Exception)):
                raise TypeError(f"raises: expected one or a tuple of Exception classes: {kind!r}")
            if self._classes.setdefault(kind.__qualname__, kind) is not kind:
                raise ValueError(f"raises: two classes have the name {kind.__qualname__}")

    def class_of(self, error: BaseException) -> type[Exception] | None:
        """Return the most specific declared class of an exception."""
        return next((each for each in type(error).__mro__ if each in self._classes.values()), None)

    def decode(self, stored: str) -> Exception | None:
        """Return a new exception, or None if its class is no longer declared."""
        data = zoned_json.loads(stored)
        kind = self._classes.get(data["class"])
        return None if kind is None else _build(kind, data)


def encode(error: BaseException, kind: type[Exception]) -> str:
    """Return an exception as JSON. Raises an Exception unless that can be decoded as `kind`."""
    args = _builtin_base(kind).__reduce__(error)[1]  # for OSError, that has the file's name too
    if not args and type(error) is not kind and str(error):  # only its own class has the message
        args = (str(error),)
    typed, untyped = {}, {}
    for name, value in _attributes_of(error).items():
        if typed_json.is_json(value):
            untyped[name] = value
        else:
            typed[name] = typed_json.encode_result(value, _hint_of(kind, name))
    fields = {"args": typed_json.encode(args), "attributes": typed, "untyped": untyped}
    stored = limited_json({"class": kind.__qualname__, **fields})
    _build(kind, zoned_json.loads(stored))
    return stored


def _build(kind: type[Exception], data: Any) -> Exception:
    """Bypass the constructor of the class, because `args` need not be its arguments."""
    base = _builtin_base(kind)
    error: Exception = base.__new__(kind, *data["args"])
    base.__init__(error, *data["args"])
    for name, value in data["attributes"].items():
        object.__setattr__(error, name, typed_json.decode_result(value, _hint_of(kind, name)))
    for name, value in data["untyped"].items():
        object.__setattr__(error, name, value)
    return error


def _builtin_base(kind: type[Exception]) -> Any:
    return next(each for each in kind.__mro__ if each.__module__ == "builtins")


def _attributes_of(error: BaseException) -> dict[str, Any]:
    state: Any = object.__getstate__(error)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
    return {**(in_dict or {}), **(in_slots or {})}


def _hint_of(kind: type[Exception], name: str) -> Any:
    """Return an attribute's annotation in the class, or else in its constructor.

    The class may be a library's, so a name that only type checkers know counts as no annotation.
    """
    try:
        hint = attribute_annotation(kind, name)
        return typed_json.annotation(kind.__init__, name) if hint is None else hint
    except UnknownName:
        return Any
