"""The template language: sandboxed Jinja2 with functions that read keys and members.

The output depends only on the template files and the data. Rendering can take any amount of time
and memory, so it runs only in a worker process. Import this module lazily: Jinja2 loads slowly.
"""

import base64
import json
import re
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Any, Final

import jinja2
from jinja2.sandbox import SandboxedEnvironment

from hooks.limits import TEMPLATE_BYTES_MAX
from hooks.templates.store import INCLUDE_SUFFIXES, KEY, MEMBERS, PREFIX, Query, RenderError, Rows
from tremula.values.encoding import NotText, TooLarge, decode_lines, read_whole

_KEY_BYTES_MAX: Final = 1_024
_SOCKET_ADDRESS: Final = re.compile(r"(?:([0-9.]+)|\[([0-9A-Fa-f:.]+)\]):([1-9][0-9]{0,4})")
_FROM_URL_SAFE: Final = str.maketrans("-_", "+/")
_NO_DEFAULT: Final = object()

Read = Callable[[Query], Rows]


class _Undefined(jinja2.StrictUndefined):
    """An undefined value that is also an error inside a list or a dict that is printed."""

    __repr__ = jinja2.StrictUndefined._fail_with_undefined_error


class _Binary(_Undefined):
    """A value that is not UTF-8. It is undefined, except for the filters that take bytes."""

    __slots__ = ()


@dataclass(frozen=True, order=True)
class Key:
    """An item of `keys(prefix)`."""

    key: str
    name: str  # the part after the prefix
    value: str | _Undefined


@dataclass(frozen=True, order=True)
class Member:
    """An item of `members()`."""

    name: str
    address: str  # the peer address, as HOST:PORT
    host: str
    port: int


def render(path: str, source: bytes | None, read: Read, bytes_max: int) -> bytes:
    """Render the template at `path`, or `source` in its place. Raises RenderError."""
    loader = _Loader(path, source)
    try:
        environment = _environment(loader)
        environment.globals.update(_functions(read))
        content = bytearray()
        for text in environment.get_template(path).generate():
            content += text.encode(errors="surrogateescape")  # see `_b64decode`
            if len(content) > bytes_max:
                raise RenderError(f"{path}: the output is larger than {bytes_max} bytes")
        return bytes(content)
    except RenderError:
        raise
    except Exception as error:  # an expression can raise anything
        raise RenderError(loader.describe(error)) from None


def find_problem(path: str, source: bytes | None = None) -> str | None:
    """Describe why a template cannot be read or parsed, without evaluating any of it."""
    loader = _Loader(path, source)
    environment = _environment(loader)
    try:
        environment.parse(loader.get_source(environment, path)[0], path, path)
    except RenderError as error:
        return str(error)
    except (jinja2.TemplateSyntaxError, RecursionError) as error:
        return loader.describe(error)
    return None


class _Loader(jinja2.BaseLoader):
    """Loads a template, and the templates in or below its directory that it includes."""

    def __init__(self, path: str, source: bytes | None) -> None:
        self._path = path
        self._source = source
        self._loaded: set[str] = set()

    def get_source(self, environment: jinja2.Environment, template: str) -> tuple[str, str, None]:
        is_main = template == self._path
        path = template if is_main else self._locate(template)
        self._loaded.add(path)
        try:
            data = self._source if is_main else None
            text = decode_lines(_read(path) if data is None else data)
        except NotText as error:
            raise RenderError(f"{path}:{error.line}: {error.detail}") from None
        except TooLarge as error:
            raise RenderError(f"{path} {error}") from None
        except OSError as error:
            raise RenderError(f"{path} cannot be read: {error.strerror}") from None
        if is_main and not text:  # as while an editor saves it; it would erase the file
            raise RenderError(f"{path} is empty")
        return text, path, None

    def _locate(self, name: str) -> str:
        """Find an included file. The suffix keeps tokens and keys in the directory private."""
        folder = Path(self._path).parent.resolve()
        path = (folder / name).resolve()
        if not path.is_relative_to(folder) or path.suffix not in INCLUDE_SUFFIXES:
            patterns = ", ".join(f"*{suffix}" for suffix in INCLUDE_SUFFIXES)
            raise ValueError(f"cannot include {name!r}: only {patterns} in {folder} are allowed")
        if not path.exists():
            raise jinja2.TemplateNotFound(name, f"there is no file {path}")
        return str(path)

    def describe(self, error: Exception) -> str:
        """Format an error as FILE:LINE: REASON."""
        if isinstance(error, jinja2.TemplateSyntaxError):
            return f"{error.filename}:{error.lineno}: {error.message}"
        where = self._path
        for frame, line in traceback.walk_tb(error.__traceback__):
            if frame.f_code.co_filename in self._loaded:
                where = f"{frame.f_code.co_filename}:{line}"
        reason = "the template needs too much memory" if isinstance(error, MemoryError) else error
        return f"{where}: {reason}"


def _read(path: str) -> bytes:
    if Path(path).exists() and not Path(path).is_file():  # opening a pipe would block
        raise RenderError(f"{path} is not a regular file")
    with open(path, "rb") as file:
        return read_whole(file, TEMPLATE_BYTES_MAX)


def _environment(loader: _Loader) -> jinja2.Environment:
    environment = SandboxedEnvironment(
        loader=loader,
        undefined=_Undefined,
        keep_trailing_newline=True,
        finalize=_check_printable,
        extensions=["jinja2.ext.do", "jinja2.ext.loopcontrols"],
    )
    # Random output would cause a reload at every render.
    del environment.filters["random"], environment.globals["lipsum"]
    environment.filters.update(from_json=_from_json, b64decode=_b64decode, b64encode=_b64encode)
    for name in ("int", "float", "trim"):
        environment.filters[name] = partial(_without_bom, environment.filters[name])
    environment.tests.update(socket_address=_is_socket_address, matching=_is_matching)
    environment.policies["json.dumps_kwargs"] = {"sort_keys": True, "default": _to_json_object}
    return environment


def _functions(read: Read) -> dict[str, object]:
    def key(name: object, default: object = _NO_DEFAULT) -> object:
        for found, value in read(_query(KEY, name)):
            return _text(found, value)
        return _Undefined(f'key "{name}" does not exist') if default is _NO_DEFAULT else default

    def keys(prefix: object) -> list[Key]:
        query = _query(PREFIX, prefix)
        return [Key(k, k.removeprefix(query.argument), _text(k, value)) for k, value in read(query)]

    def members() -> list[Member]:
        found = []
        for name, address in read(Query(MEMBERS)):
            host, _, port = address.decode().rpartition(":")
            found.append(Member(name, address.decode(), host.strip("[]"), int(port)))
        return found

    for function in (key, keys, members):
        function.__qualname__ = function.__name__  # for the message about a wrong argument
    return {KEY: key, PREFIX: keys, MEMBERS: members}


def _query(function: str, argument: object) -> Query:
    text = str(argument)  # raises if it is undefined
    size_min = 1 if function == KEY else 0
    if not isinstance(argument, str) or not size_min <= len(text.encode()) <= _KEY_BYTES_MAX:
        raise ValueError(f"{function}() takes a string of {size_min} to {_KEY_BYTES_MAX} bytes")
    return Query(function, text)


def _text(key: str, value: bytes) -> str | _Undefined:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return _Binary(f'the value of "{key}" is not UTF-8 text', value)


def _check_printable(value: object) -> object:
    """Reject values that would print as a memory address, which differs at every render."""
    if isinstance(value, jinja2.Undefined):
        return value
    if isinstance(value, Iterator):
        raise ValueError("cannot print an iterator: add | list or | join")
    if callable(value):
        raise ValueError('cannot print a function: call it, or write x["name"] for a field')
    return value


def _to_json_object(value: object) -> dict[str, object]:
    if isinstance(value, Key | Member):
        return vars(value)
    raise ValueError(f"cannot convert {_check_printable(value)} to JSON")


def _bytes(value: object) -> bytes:
    if isinstance(value, _Binary):
        return bytes(value._undefined_obj)
    return str(value).encode(errors="surrogateescape")


def _without_bom(
    function: Callable[..., object], /, value: object, *rest: Any, **named: Any
) -> Any:
    return function(value.lstrip("\ufeff") if isinstance(value, str) else value, *rest, **named)


def _from_json(text: Any, default: object = _NO_DEFAULT) -> object:
    try:
        return json.loads(_bytes(text))  # This detects a byte-order mark, and UTF-16.
    except (ValueError, RecursionError, jinja2.UndefinedError) as error:
        if default is _NO_DEFAULT:
            raise ValueError(f"from_json: {error}") from None
        return default


def _b64decode(text: object) -> str:
    """Decode either alphabet, with any line breaks and padding. Binary data is printed as it is."""
    try:
        encoded = _bytes(text)
        digits = "".join(encoded.decode(json.detect_encoding(encoded)).split())
        digits = digits.rstrip("=").translate(_FROM_URL_SAFE)
        data = base64.b64decode(digits + "=" * (-len(digits) % 4), validate=True)
    except ValueError as error:
        raise ValueError(f"b64decode: {error}") from None
    return data.decode(errors="surrogateescape")


def _b64encode(text: object) -> str:
    return base64.b64encode(_bytes(text)).decode()


def _is_matching(value: object, pattern: str) -> bool:
    return isinstance(value, str) and re.fullmatch(pattern, value) is not None


def _is_socket_address(value: object) -> bool:
    """Return whether the value is exactly IPV4:PORT or [IPV6]:PORT."""
    found = _SOCKET_ADDRESS.fullmatch(value) if isinstance(value, str) else None
    if found is None or int(found[3]) > 65_535:
        return False
    try:
        IPv4Address(found[1]) if found[1] else IPv6Address(found[2])
    except ValueError:
        return False
    return True
