"""Read database URLs as SQLAlchemy, dj-database-url, Prisma, Rails and cloud hosts write them.

Errors never quote the URL or an option's value, because either may be a password.
"""

import re
import ssl
from collections.abc import Collection
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, unquote_plus

from tremula.outbox.errors import OutboxError

INVALID_URL: Final = (
    "expected a database URL like postgresql://USER@HOST/NAME, mysql://USER@HOST/NAME or "
    "sqlite:///FILE, with any special characters percent-encoded"
)
_URL: Final = re.compile(r"([\w-]+)(?:\+\w+)?://((?:[^/@]*@)?[^?]*)\??(.*)")
_HOST_AND_PORT: Final = re.compile(r"([^:]*|\[.*\]):(\d+)")
_SCHEMES: Final = {
    "postgresql": ("postgresql", "postgres", "postgis", "pgsql", "psql", "timescale"),
    "mysql": ("mysql", "mariadb", "mysql2", "mysqlgis", "mysql-connector"),
    "sqlite": ("sqlite", "sqlite3", "spatialite"),
}
_SYNONYMS: Final = {
    "ssl": "sslmode", "ssl_mode": "sslmode", "usessl": "sslmode", "sslaccept": "sslmode",
    "currentschema": "search_path", "assume_role": "role", "socket": "unix_socket",
}  # fmt: skip
# These tune the application's pool or driver, and mean nothing for the relay's connection.
_IGNORED: Final = frozenset((
    "atomic_requests", "autocommit", "binary_prefix", "charset", "collation", "command_timeout",
    "conn_health_checks", "conn_max_age", "connection_limit", "encoding", "init_command",
    "local_infile", "parsetime", "pgbouncer", "pool", "pool_max_conns", "pool_timeout",
    "prepare_threshold", "prepared_statement_cache_size", "preparethreshold", "reconnect",
    "socket_timeout", "statement_cache_size", "supa", "use_unicode", "uselibpqcompat",
))  # fmt: skip
_TRUE: Final = ("true", "1", "yes", "on")
_FALSE: Final = ("false", "0", "no", "off")
_TLS_MODES: Final = {  # libpq's, from the weakest to the strongest, with their other spellings
    "disable": ("disabled", *_FALSE),
    "allow": (),
    "prefer": ("preferred",),
    "require": ("required", "no-verify", "accept-invalid-certs", *_TRUE),
    "verify-ca": (),
    "verify-full": ("verify-identity", "strict"),
}
_MYSQL_NUMBERS: Final = (
    "client_flag", "connect_timeout", "max_allowed_packet", "read_timeout", "write_timeout",
)  # fmt: skip
_MYSQL_STRINGS: Final = (
    "bind_address", "password", "program_name", "read_default_file", "read_default_group",
    "sql_mode", "unix_socket", "user",
)  # fmt: skip
_MYSQL_TLS: Final = (
    "sslmode", "ssl_ca", "ssl_capath", "ssl_cert", "ssl_check_hostname", "ssl_disabled", "ssl_key",
    "ssl_key_password", "ssl_verify_cert", "ssl_verify_identity",
)  # fmt: skip


class Url(NamedTuple):
    """A URL with one spelling for its scheme and each option."""

    dialect: str
    address: str  # the URL without its options
    options: dict[str, str]


def parse_url(url: object) -> Url:
    """Raises OutboxError. SQLAlchemy's `+driver` in the scheme is ignored."""
    parts = _URL.fullmatch(url.strip()) if isinstance(url, str) else None
    if parts is None:
        raise OutboxError(INVALID_URL)
    scheme, address, query = parts.groups()
    dialect = next((name for name, schemes in _SCHEMES.items() if scheme in schemes), None)
    if dialect == "sqlite":
        is_valid = address.startswith("/")
    else:  # a driver may quote a password that it has split wrongly
        is_valid = not re.search("[/@].*@", address + query)
    if dialect is None or not is_valid:
        raise OutboxError(INVALID_URL)
    return Url(dialect, f"{dialect}://{address}", _parse_options(query))


def _parse_options(query: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for pair in filter(None, query.split("&")):
        spelling, _, text = pair.partition("=")
        name = unquote(spelling).lower().replace("-", "_")
        name = _SYNONYMS.get(name, name)
        value = unquote_plus(text) if name == "options" else unquote(text)
        if name == "sslmode":
            modes = _tls_mode(spelling, value), options.get(name, "disable")
            options[name] = max(modes, key=list(_TLS_MODES).index)
        elif name == "schema":
            options["search_path"] = '"' + value.replace('"', '""') + '"'
        elif name in ("host", "port") and name in options:
            options[name] += f",{value}"
        elif name not in _IGNORED:
            options[name] = value
    return options | _separate_ports(options.get("host", ""))


def _separate_ports(addresses: str) -> dict[str, str]:
    """Convert SQLAlchemy's `host=a:1&host=b:2` to libpq's `host=a,b&port=1,2`."""
    hosts = []
    ports = []
    for address in addresses.split(","):
        parts = _HOST_AND_PORT.fullmatch(address)
        hosts.append(parts[1].strip("[]") if parts else address)
        ports.append(parts[2] if parts else "")
    return {"host": ",".join(hosts), "port": ",".join(ports)} if any(ports) else {}


def _tls_mode(option: str, value: str) -> str:
    for mode, spellings in _TLS_MODES.items():
        if value.lower().replace("_", "-") in (mode, *spellings):
            return mode
    raise OutboxError(f'the URL\'s option "{option}" must be one of {", ".join(_TLS_MODES)}')


def refuse_unknown(options: dict[str, str], known: Collection[str]) -> None:
    unknown = ", ".join(f'"{name}"' for name in options if name not in known)
    if unknown:
        raise OutboxError(f"the database URL has unsupported options; remove {unknown}")


def whole_number(options: dict[str, str], name: str) -> int:
    """Return an option's value, or 0 if it is missing."""
    text = options.get(name, "0")
    if not text.isdecimal():
        raise OutboxError(f'the URL\'s option "{name}" must be a whole number')
    return int(text)


def mysql_arguments(options: dict[str, str]) -> dict[str, Any]:
    """Convert options to PyMySQL's arguments. It would take any string as true."""
    refuse_unknown(options, (*_MYSQL_NUMBERS, *_MYSQL_STRINGS, *_MYSQL_TLS))
    arguments: dict[str, Any] = {name: options[name] for name in options.keys() & _MYSQL_STRINGS}
    for name in options.keys() & _MYSQL_NUMBERS:
        arguments[name] = whole_number(options, name)
    mode = _mysql_tls_mode(options)
    if mode == "disable":
        arguments["ssl_disabled"] = True
    elif mode not in ("allow", "prefer"):
        arguments["ssl"] = _tls_context(mode, options)
    return arguments


def _mysql_tls_mode(options: dict[str, str]) -> str:
    mode = options.get("sslmode", "prefer")
    if mode == "disable" or _flag(options, "ssl_disabled"):
        return "disable"
    checks_host = _flag(options, "ssl_verify_identity") or _flag(options, "ssl_check_hostname")
    if mode == "verify-full" or checks_host:
        return "verify-full"
    has_ca = "ssl_ca" in options or "ssl_capath" in options
    if mode == "verify-ca" or _flag(options, "ssl_verify_cert", default=has_ca):
        return "verify-ca"
    return "require" if has_ca or "ssl_cert" in options else mode


def _tls_context(mode: str, options: dict[str, str]) -> ssl.SSLContext:
    context = ssl.create_default_context(
        cafile=options.get("ssl_ca"), capath=options.get("ssl_capath")
    )
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # MySQL's generated certificates fail it
    context.check_hostname = mode == "verify-full"
    context.verify_mode = ssl.CERT_NONE if mode == "require" else ssl.CERT_REQUIRED
    if "ssl_cert" in options:
        password = options.get("ssl_key_password")
        context.load_cert_chain(options["ssl_cert"], options.get("ssl_key"), password)
    return context


def _flag(options: dict[str, str], name: str, *, default: bool = False) -> bool:
    value = options.get(name, str(default)).lower()
    if value not in (*_TRUE, *_FALSE):
        raise OutboxError(f'the URL\'s option "{name}" must be true or false')
    return value in _TRUE
