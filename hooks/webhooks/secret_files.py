"""What a webhook needs that no listing shows: lines of a file, or of what the cluster has in the
place of one (`hooks.webhooks.stored_settings`)."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hooks.webhooks import signing
from pubsub.encoding import NotText, decode_secret


def lines(settings: Mapping[str, Any], key: str, now_ms: float = 0) -> list[str]:
    """Those that count now, none if the webhook has no such thing. Read each time: whoever rotates
    a secret changes the file."""
    if key in (kept := settings.get("contents") or {}):
        return [text for text, until_ms in kept[key] if until_ms is None or now_ms < until_ms]
    if (file := settings.get(key)) is None:
        return []
    content = _read(file)  # secrets may share a line; a token may contain spaces
    parts = content.split() if key == "secret_file" else content.splitlines()
    found = [part.strip() for part in parts if part.strip()]
    if not found:
        raise ValueError(f"{file} is empty")
    return found


def text(settings: Mapping[str, Any], key: str) -> str | None:
    """The same as a whole, with its spaces."""
    if key in (settings.get("contents") or {}):
        return next(iter(lines(settings, key)), None)
    file = settings.get(key)
    return None if file is None else _read(file)


def secrets(settings: Mapping[str, Any], now_s: float) -> list[str]:
    """What a request is signed with: one signature for each."""
    found = lines(settings, "secret_file", now_s * 1000)
    for secret in found:
        if wrong := signing.secret_problem(secret):
            raise ValueError(f"{settings.get('secret_file') or 'secret'}: {wrong}")
    return found


def _read(file: str) -> str:
    try:
        return decode_secret(Path(file).read_bytes())
    except NotText as error:
        raise ValueError(f"{file}: {error}") from None
