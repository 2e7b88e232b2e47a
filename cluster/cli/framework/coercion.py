"""Convert command-line arguments to strings, numbers and paths without pydantic.

Typer converts every argument through pydantic, which takes longer to import than most commands take
to run, and it has no public way to avoid that. `install` replaces the conversion for common types.
This is the only module that uses Typer's private names, so pyproject.toml pins its minor version.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from typer import BadParameter
from typer._coercion import RuntimeParam, build_runtime_param
from typer.core import _TyperParameter


def install() -> None:
    """Make Typer use these conversions for all commands."""
    _TyperParameter.get_runtime_param = _runtime_param  # type: ignore[method-assign]


def _runtime_param(self: _TyperParameter) -> RuntimeParam:
    descriptor = self.type_descriptor
    return _Converter(parameter_info=descriptor.parameter_info, annotation=descriptor.annotation)


class _Converter(RuntimeParam):
    """The conversion of one parameter's values."""

    def _coerce_value(self, value: Any, param: _TyperParameter, ctx: Any) -> Any:
        is_list = param.type_descriptor.is_variadic
        read = self.parameter_info.parser or _READERS.get(param.type_descriptor.item_type)
        if read is None:
            return build_runtime_param(param.type_descriptor).coerce(value, param, ctx)
        try:
            values = [self._read(read, each) for each in (value if is_list else [value])]
        except ValueError as error:
            raise BadParameter(str(error), ctx=ctx, param=param) from None
        return values if is_list else values[0]

    def _read(self, read: Callable[[Any], Any], word: Any) -> Any:
        value = read(word)
        minimum, maximum = self.parameter_info.min, self.parameter_info.max
        if minimum is not None and value < minimum:
            raise ValueError(f"{word} is too small: the minimum is {minimum}")
        if maximum is not None and value > maximum:
            raise ValueError(f"{word} is too large: the maximum is {maximum}")
        return value


def _number(kind: Callable[[Any], float], expected: str, word: Any) -> float:
    try:
        return kind(word)
    except ValueError:
        raise ValueError(f"expected {expected}, got {word!r}") from None


_READERS: Final[dict[Any, Callable[[Any], Any]]] = {
    str: str,
    int: partial(_number, int, "an integer"),
    float: partial(_number, float, "a number"),
    Path: Path,
}
