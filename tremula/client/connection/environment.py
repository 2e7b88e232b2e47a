"""Connection settings from the TREMULA_* variables, for both `open_client()` and the CLI.

An explicit value takes precedence over its variable, and an empty variable counts as unset.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from tremula.client.connection.connector import (
    LOCAL_ENDPOINTS,
    Endpoint,
    Endpoints,
    parse_endpoints,
)
from tremula.client.connection.options import ClientOptions
from tremula.client.connection.token_source import read_token
from tremula.values.units import as_duration, parse_seconds

if TYPE_CHECKING:
    from ssl import SSLContext


ENDPOINTS: Final = "TREMULA_ENDPOINTS"
CA: Final = "TREMULA_CA"
CERTIFICATE: Final = "TREMULA_CERTIFICATE"
KEY: Final = "TREMULA_KEY"
TOKEN: Final = "TREMULA_TOKEN"
TOKEN_FILE: Final = "TREMULA_TOKEN_FILE"
TIMEOUT: Final = "TREMULA_TIMEOUT"
# Errors name the CLI's option too, since either may have supplied the value.
_FLAGS: Final = {ENDPOINTS: "--endpoints", TOKEN_FILE: "--token-file", TIMEOUT: "--timeout"}


class _Omitted(str):
    """Distinguishes a default argument from an equal string that the caller passed."""


DEFAULT_ENDPOINTS: Final[str] = _Omitted(LOCAL_ENDPOINTS)


class ConnectionSettings(NamedTuple):
    """The arguments of `open_client`, with nothing left to look up."""

    endpoints: list[Endpoint]
    tls: SSLContext | None
    options: ClientOptions


def resolve_settings(
    endpoints: Endpoints | None, tls: SSLContext | None, options: ClientOptions | None
) -> ConnectionSettings:
    """Complete the arguments of `open_client`. Raises ValueError or CertificateError.

    With explicit endpoints no variable is read, so that credentials for one cluster are never sent
    to another.
    """
    if endpoints is not None and endpoints is not DEFAULT_ENDPOINTS:
        return ConnectionSettings(parse_endpoints(endpoints), tls, options or ClientOptions())
    if options is None:
        options = ClientOptions()
        if timeout := os.environ.get(TIMEOUT):
            options = ClientOptions(
                timeout=as_duration(int(_parse(TIMEOUT, parse_seconds, timeout) * 1000))
            )
    addresses = load_endpoints() or parse_endpoints(LOCAL_ENDPOINTS)
    return ConnectionSettings(addresses, tls or load_tls(), with_token(options))


def load_endpoints(given: str | None = None) -> list[Endpoint]:
    """Return the configured endpoints, if any. Raises ValueError."""
    text = given or os.environ.get(ENDPOINTS)
    return _parse(ENDPOINTS, parse_endpoints, text) if text else []


def load_tls(
    ca: Path | None = None, certificate: Path | None = None, key: Path | None = None
) -> SSLContext | None:
    """Return a TLS context if a CA is configured. Raises ValueError or CertificateError."""
    ca, certificate, key = ca or _path(CA), certificate or _path(CERTIFICATE), key or _path(KEY)
    if ca is None and (certificate or key):
        raise ValueError(f"--certificate and --key-file require --ca ({CERTIFICATE}, {KEY}, {CA})")
    if ca is None:
        return None
    from tremula.net.tls import client_context  # slow to import

    return client_context(ca, certificate, key)


def with_token(options: ClientOptions, token_file: Path | None = None) -> ClientOptions:
    """Add the configured token unless `options` has one. Raises ValueError for an unusable file."""
    if options.has_token:
        return options
    if token_file := token_file or _path(TOKEN_FILE):
        token = _parse(TOKEN_FILE, read_token, token_file)
        if not token_file.is_file():  # a pipe, as in `<(command)`, can be read only once
            return replace(options, token=token)
        return replace(options, token_file=token_file)
    return replace(options, token=os.environ.get(TOKEN) or None)


def _path(variable: str) -> Path | None:
    value = os.environ.get(variable)
    return Path(value) if value else None


def _parse[S, T](variable: str, parse: Callable[[S], T], value: S) -> T:
    try:
        return parse(value)
    except ValueError as error:
        raise ValueError(f"{_FLAGS[variable]} or {variable}: {error}") from None
