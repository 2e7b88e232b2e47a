"""Render a file's content as a pure function of the cluster's members or a key prefix.

The same input gives the same bytes on every node, so a file is written only when it changes. An
invalid value is omitted and reported, so that one bad key does not affect the others.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from ipaddress import IPv6Address, ip_address
from typing import Any, Final, NamedTuple

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.file_settings import MEMBERS, FileSettings, Renderer

NODE_LABEL: Final = "node"  # the label that names a member's target
MARK: Final = b"# Made by the handler "  # starts a file that a handler wrote
_HOST_LABEL: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?", re.ASCII)
_ZONE: Final = re.compile(r"[A-Za-z0-9._-]{1,15}", re.ASCII)  # the interface in an IPv6 address
_METRIC_LABEL: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
_HOST_BYTES_MAX: Final = 253  # the DNS limit for a full name
_PORT_MAX: Final = 65_535
_NAMES_MAX: Final = 32  # per address
_LABELS_MAX: Final = 32
_LABEL_BYTES_MAX: Final = 1_024
_EXCERPT_CHARS: Final = 60  # how many characters of a value an error message shows


class NamedValue(NamedTuple):
    """A member or a key, with its value. A key's name is the part after the prefix."""

    name: str
    value: bytes  # for a member, its address as HOST:PORT


class Rendering(NamedTuple):
    """A file's content and the entries that were omitted from it."""

    content: bytes
    omitted: tuple[tuple[str, str], ...]  # name and reason
    entries: int | None  # how many were included; None for a template


class _InvalidEntry(ValueError):
    """An entry is invalid. The message has the reason."""


def render(handler: HandlerDefinition, entries: Iterable[NamedValue]) -> Rendering:
    """Render a file handler's content from its entries."""
    settings = FileSettings.of(handler.settings)
    if settings.renderer is Renderer.HOSTS:
        return _hosts(handler.name, settings, sorted(entries))
    return _file_sd(settings, sorted(entries))


def _split_valid[T](
    entries: Sequence[NamedValue], read: Callable[[NamedValue], T]
) -> tuple[list[T], tuple[tuple[str, str], ...]]:
    """Return the entries that `read` accepts, and the name and reason for each of the others."""
    valid: list[T] = []
    omitted: list[tuple[str, str]] = []
    for entry in entries:
        try:
            valid.append(read(entry))
        except _InvalidEntry as reason:
            omitted.append((entry.name, str(reason)))
    return valid, tuple(omitted)


def _hosts(handler: str, settings: FileSettings, entries: Sequence[NamedValue]) -> Rendering:
    """Render `ADDRESS NAME...` lines as in /etc/hosts, by name. A block gets an end marker."""
    name = _one_line(handler)
    lines = [f"{MARK.decode()}{name}: changes are overwritten."]
    if settings.block:
        lines = [f"# Begin of the handler {name}: changes up to its end are overwritten."]
    valid, omitted = _split_valid(entries, partial(_host, settings))
    lines += [f"{address}\t{' '.join(names)}" for address, names in valid]
    if settings.block:
        lines.append(f"# End of the handler {name}.")
    content = "".join(f"{line}\n" for line in lines).encode()
    return Rendering(content, omitted, len(valid))


def with_block(text: bytes, block: bytes) -> bytes:
    """Replace the block in `text` that has the same first and last line, or append `block`.

    Raises ValueError if only one of those two lines is present.
    """
    lines, marks = text.splitlines(keepends=True), block.splitlines()
    first, last = (
        [number for number, line in enumerate(lines) if line.strip() == mark]
        for mark in (marks[0], marks[-1])
    )
    if not first and not last:
        end = b"" if not text or text.endswith(b"\n") else b"\n"
        return text + end + block
    if len(first) != 1 or len(last) != 1 or first[0] > last[0]:
        raise ValueError(
            "the first or the last line of the handler's block is missing: remove both"
        )
    return b"".join([*lines[: first[0]], block, *lines[last[0] + 1 :]])


def _host(settings: FileSettings, entry: NamedValue) -> tuple[str, list[str]]:
    address: object
    names: object = [entry.name]
    if settings.source == MEMBERS:
        address = split_address(_text(entry))[0]
    elif (found := _json(entry, ("address", "names"))) is not None:
        address, names = found.get("address"), found.get("names", names)
    else:
        address = _text(entry).strip()
    plain = _plain_address(address) if isinstance(address, str) else None
    if plain is None:
        raise _InvalidEntry(f"{_excerpt(address)} is not an IP address")
    if not isinstance(names, list) or not 0 < len(names) <= _NAMES_MAX:
        raise _InvalidEntry(f"names: expected a list of 1 to {_NAMES_MAX} names")
    suffix = "" if settings.domain is None else f".{settings.domain.strip('.')}"
    return plain, [_host_name(name, suffix) for name in names]


def _host_name(name: object, suffix: str) -> str:
    whole = f"{name}{suffix}"
    fits = isinstance(name, str) and len(whole.encode(errors="replace")) <= _HOST_BYTES_MAX
    if not fits or not all(_HOST_LABEL.fullmatch(part) for part in whole.split(".")):
        raise _InvalidEntry(f"{_excerpt(name)} is not a host name")
    return whole


def _file_sd(settings: FileSettings, entries: Sequence[NamedValue]) -> Rendering:
    """Render Prometheus targets as JSON, with one group per label set, sorted by labels."""
    groups: dict[tuple[tuple[str, str], ...], list[str]] = {}
    valid, omitted = _split_valid(entries, partial(_targets, settings))
    for targets, labels in valid:
        groups.setdefault(labels, []).extend(targets)
    return Rendering(_document(groups), omitted, len(valid))


def _document(groups: Mapping[tuple[tuple[str, str], ...], list[str]]) -> bytes:
    document = [
        {"targets": sorted(set(targets)), "labels": dict(labels)}
        for labels, targets in sorted(groups.items())
    ]
    return (json.dumps(document, indent=2, ensure_ascii=False) + "\n").encode()


def is_bare_file_sd(content: bytes) -> bool:
    """Return whether `content` is exactly what a handler would write for its targets."""
    try:
        groups = {
            tuple(sorted(group["labels"].items())): group["targets"]
            for group in json.loads(content)
        }
        return _document(groups) == content
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return False


def _targets(
    settings: FileSettings, entry: NamedValue
) -> tuple[list[str], tuple[tuple[str, str], ...]]:
    targets: object
    labels: object = {}
    if settings.source == MEMBERS:
        # A member's port is for its peers. Metrics are scraped on a different one.
        targets, labels = [split_address(_text(entry))[0]], {NODE_LABEL: entry.name}
    elif (found := _json(entry, ("targets", "labels"))) is not None:
        targets, labels = found.get("targets"), found.get("labels", labels)
    else:
        targets = [_text(entry).strip()]
    if not isinstance(targets, list) or not targets:
        raise _InvalidEntry("targets: expected a list of HOST:PORT")
    if not isinstance(labels, dict) or len(labels) > _LABELS_MAX:
        raise _InvalidEntry(f"labels: expected a map of at most {_LABELS_MAX} entries")
    for name, value in labels.items():
        if not _METRIC_LABEL.fullmatch(name):
            raise _InvalidEntry(f"{_excerpt(name)} is not a valid label name")
        if not isinstance(value, str) or len(value.encode(errors="replace")) > _LABEL_BYTES_MAX:
            raise _InvalidEntry(
                f"label {name}: expected a string of at most {_LABEL_BYTES_MAX} bytes"
            )
        _check_unicode(value)
    merged = {**labels, **dict(settings.labels)}
    return [_target(settings, target) for target in targets], tuple(sorted(merged.items()))


def _target(settings: FileSettings, target: object) -> str:
    if not isinstance(target, str):
        raise _InvalidEntry(f"{_excerpt(target)} is not HOST:PORT")
    host, port = split_address(target)
    if port is None:
        port = settings.port
    if port is None:
        raise _InvalidEntry(f"{_excerpt(target)} names no port, and the handler has none either")
    bare = host.removeprefix("[").removesuffix("]")
    if _plain_address(bare) is None:
        _host_name(host, "")
    return f"[{bare}]:{port}" if ":" in bare else f"{bare}:{port}"


def split_address(address: str) -> tuple[str, int | None]:
    """Split HOST:PORT, HOST, [IPV6]:PORT or IPV6 into host and port."""
    host, colon, port = address.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):
        return address.removeprefix("[").removesuffix("]"), None
    fits = port.isascii() and port.isdigit() and len(port) <= len(str(_PORT_MAX))
    if not fits or not 0 < int(port) <= _PORT_MAX:
        raise _InvalidEntry(f"{_excerpt(address)} is not HOST:PORT")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _plain_address(text: str) -> str | None:
    """Normalize an IP address, or return None. `ip_address` would allow a newline in a zone."""
    try:
        found = ip_address(text)
    except ValueError:
        return None
    zone = found.scope_id if isinstance(found, IPv6Address) else None
    return None if zone is not None and not _ZONE.fullmatch(zone) else str(found)


def _text(entry: NamedValue) -> str:
    try:
        return entry.value.decode()
    except UnicodeDecodeError:
        raise _InvalidEntry("its value is not text") from None


def _json(entry: NamedValue, keys: tuple[str, ...]) -> dict[str, Any] | None:
    """Parse a value as a JSON object, or return None if it is plain text."""
    if not entry.value.lstrip().startswith(b"{"):
        return None
    try:
        found = json.loads(entry.value)
    except ValueError, RecursionError:
        raise _InvalidEntry("its value starts with { but is not a JSON object") from None
    assert isinstance(found, dict), "it begins with a brace"
    for key in found:
        if key not in keys:
            raise _InvalidEntry(f"{_excerpt(key)}: only {' and '.join(keys)} are expected")
    return found


def _check_unicode(text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise _InvalidEntry("it has a string that is not valid Unicode") from None


def _excerpt(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _EXCERPT_CHARS else f"{text[:_EXCERPT_CHARS]}..."


def _one_line(text: str) -> str:
    return " ".join(text.split())
