"""Read a webhook's secrets, tokens and templates, which listings never show.

They come from a file, or from the replicated state (`hooks.configuration.stored_webhook_settings`).

`key` names a setting such as "token_file". For a webhook that was created through the API,
`settings["contents"][key]` takes the place of the file, as `[[text, expiry time or None], ...]`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from hooks.webhooks import signing
from tremula.values.encoding import NotText, decode_secret

BUILT_IN_TEMPLATES: Final = Path(__file__).with_name("templates")


def lines(settings: Mapping[str, Any], key: str, now_ms: float = 0) -> list[str]:
    """Return the currently valid lines of a setting; none if it is not set.

    The file is read every time, so that editing it rotates the secret.
    """
    if key in (stored := settings.get("contents") or {}):
        return [text for text, until_ms in stored[key] if until_ms is None or now_ms < until_ms]
    if (file := settings.get(key)) is None:
        return []
    content = _read(file)  # secrets may share a line; a token may contain spaces
    parts = content.split() if key == "secret_file" else content.splitlines()
    found = [part.strip() for part in parts if part.strip()]
    if not found:
        raise ValueError(f"{file} is empty")
    return found


def text(settings: Mapping[str, Any], key: str) -> str | None:
    """Return a setting's whole content, including whitespace."""
    if key in (settings.get("contents") or {}):
        return next(iter(lines(settings, key)), None)
    file = settings.get(key)
    return None if file is None else _read(file)


def template(settings: Mapping[str, Any]) -> str | None:
    """Return the text of the built-in or custom body template, if there is one."""
    if settings["template"]:
        return (BUILT_IN_TEMPLATES / f"{settings['template']}.json").read_text()
    return text(settings, "body_file")


def secrets(settings: Mapping[str, Any], now_s: float) -> list[str]:
    """Return the signing secrets. A request gets one signature for each."""
    found = lines(settings, "secret_file", now_s * 1000)
    for secret in found:
        if problem := signing.secret_problem(secret):
            raise ValueError(f"{settings.get('secret_file') or 'secret'}: {problem}")
    return found


def _read(file: str) -> str:
    try:
        return decode_secret(Path(file).read_bytes())
    except NotText as error:
        raise ValueError(f"{file}: {error}") from None
