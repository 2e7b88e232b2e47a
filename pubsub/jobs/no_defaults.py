"""Mark the submissions from before entry version 13, which get no options from definitions.

Those clients leave out an option that `using(expires=None)` has removed, so it looks like a
submission by name. A definition would restore the option, and the job might never run.
"""

from typing import Any, Final

from tremula.jobs.validation import NO_DEFAULTS, NO_DEFAULTS_SINCE

SUBMIT: Final = "job.submit"
_REQUIRED: Final = 3  # arguments of a submission
_OPTIONS: Final = 5  # their position


def is_marked(options: object, version: int) -> bool:
    if version < NO_DEFAULTS_SINCE or not isinstance(options, dict):
        return False
    return options.get(NO_DEFAULTS) is True


def _mark(arguments: list[Any]) -> None:
    """Mark a submission in place, unless it is malformed."""
    if len(arguments) < _REQUIRED:
        return
    arguments += [None] * (_OPTIONS + 1 - len(arguments))
    options = arguments[_OPTIONS]
    if isinstance(options, dict | None):
        arguments[_OPTIONS] = {**(options or {}), NO_DEFAULTS: True}


def marked(name: object, arguments: Any) -> Any:
    """Return the arguments of an effect, with all of its submissions marked."""
    if type(arguments) is not list:
        return arguments
    copy = list(arguments)
    if name == SUBMIT:
        _mark(copy)
    elif name == "batch":
        copy[:1] = map(_marked_items, copy[:1])
    elif name == "txn":
        copy[1:3] = map(_marked_items, copy[1:3])
    return copy


def _marked_items(items: Any) -> Any:
    if type(items) is not list:
        return items
    return [_marked_item(each) for each in items]


def _marked_item(item: Any) -> Any:
    if type(item) is list and item[:1] == [SUBMIT]:
        return [SUBMIT, *marked(SUBMIT, item[1:])]
    return item
