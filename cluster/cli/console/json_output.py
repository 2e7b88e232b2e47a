"""Encode the output of `--json`, from which a program can recover every byte."""

import base64

from tremula.values import exact_json


def dumps(value: object) -> str:
    """Encode a value as one line. Bytes become text if they are UTF-8, and otherwise base64."""
    try:
        text = exact_json.dumps(value, ensure_ascii=False, default=_as_text)
    except UnicodeDecodeError:
        text = exact_json.dumps(_with_base64(value), ensure_ascii=False, default=_as_text)
    return text.encode(errors="backslashreplace").decode()  # JSON's escape for a lone surrogate


def _as_text(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


def _with_base64(value: object) -> object:
    """Encode binary data, and mark each such field with `NAME_encoding`, as events do."""
    if isinstance(value, list | tuple):
        return [_with_base64({"value": each} if _is_binary(each) else each) for each in value]
    if not isinstance(value, dict):
        return value
    fields: dict[str, object] = {}
    for name, each in value.items():
        if _is_binary(each):
            fields[name] = base64.b64encode(each).decode()
            fields[f"{name}_encoding"] = "base64"
        else:
            fields[name] = _with_base64(each)
    return fields


def _is_binary(value: object) -> bool:
    return isinstance(value, bytes) and value.decode(errors="ignore").encode() != value
