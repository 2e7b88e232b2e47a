"""The replicated access state: tokens, certificate permissions and roles.

A row represents a token or, if it has no secret, a certificate name. Apply does not interpret
grants (see cluster/core/machine/access/grants.py), and a grant that this release does not know
allows nothing.

A token expires on the steady clock, and a separate entry records the expiry so that all nodes
agree. Revocation is permanent: neither a new secret nor a new lifetime restores a token. Its row is
deleted after a while. A certificate's row is kept, because without it the certificate would get the
default role for certificates.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from hmac import compare_digest
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from cluster.core.machine.access.grants import ADMIN, Grant, parse, union
from pubsub.apply import Apply
from tremula.errors import Malformed
from tremula.events.event import expand_meta
from tremula.events.topics import did_you_mean, validate_name
from tremula.limits.keys import (
    GRANTS_BYTES_MAX,
    GRANTS_MAX,
    ROLES_MAX,
    TOKENS_EXPIRED_MAX,
    TOKENS_KEPT_MS,
    TOKENS_MAX,
    TTL_MS_MAX,
)
from tremula.requests.grants import BUILT_IN_ROLES as BUILT_IN_ROLES
from tremula.requests.grants import NO_ROLE as NO_ROLE
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS access_state(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    changes INTEGER NOT NULL,        -- how often a row was written
    is_on INTEGER NOT NULL           -- 0: no token was ever created, so access is unrestricted
) STRICT;
INSERT OR IGNORE INTO access_state VALUES(0, 0, 0);
CREATE TABLE IF NOT EXISTS access_tokens(
    name TEXT PRIMARY KEY,
    identity TEXT,                   -- the id inside the token; NULL for a certificate entry
    secret_hash BLOB,                -- SHA-256 of the secret
    old_hash BLOB,                   -- of the previous secret
    old_until_ms INTEGER,            -- when the previous secret expires, on the steady clock
    grants BLOB NOT NULL,            -- msgpack [text, ...]
    roles BLOB NOT NULL,             -- msgpack [name, ...]
    creator TEXT,
    created_ms INTEGER NOT NULL,     -- on the wall clock
    lifetime_ms INTEGER,             -- NULL if it never expires
    expires_ms INTEGER,              -- on the steady clock; NULL if it never expires
    over_ms INTEGER,                 -- when it expired or was revoked, on the steady clock
    is_revoked INTEGER NOT NULL,
    due_ms INTEGER                   -- the row's next deadline: an expiry, or its deletion
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS access_tokens_by_due ON access_tokens(due_ms, name)
    WHERE due_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS access_tokens_by_identity ON access_tokens(identity);
CREATE TABLE IF NOT EXISTS access_roles(
    name TEXT PRIMARY KEY,
    grants BLOB NOT NULL             -- msgpack [text, ...]
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS access_certificate_role(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    role TEXT NOT NULL               -- of certificates without an entry; no row means admin
) STRICT;
"""
MANY_TOKENS_SINCE: Final = 10  # entry version
_TOKENS_MAX_BEFORE: Final = 1_000
HASH_BYTES: Final = 32
IDENTITY_LENGTH_MAX: Final = 64
OVERLAP_MS_MAX: Final = 30 * 86_400_000


class CredentialRow(NamedTuple):
    """A token, or the permissions of a certificate."""

    name: str
    identity: str | None
    secret_hash: bytes | None
    old_hash: bytes | None
    old_until_ms: int | None
    grants: tuple[str, ...]
    roles: tuple[str, ...]
    creator: str | None
    created_ms: int
    lifetime_ms: int | None
    expires_ms: int | None
    over_ms: int | None = None
    is_revoked: bool = False

    @property
    def due_ms(self) -> int | None:
        """The steady time at which the token, its old secret or the row itself next expires."""
        if self.over_ms is not None:
            return None if self.identity is None else self.over_ms + TOKENS_KEPT_MS
        ends = (self.old_until_ms, self.expires_ms)
        return min((end for end in ends if end is not None), default=None)

    def with_expiry_applied(self, now_ms: int) -> CredentialRow:
        """Return the row with everything that has expired by `now_ms` applied."""
        row = self
        if row.expires_ms is not None and row.expires_ms <= now_ms and row.over_ms is None:
            row = row._replace(over_ms=row.expires_ms)
        if row.over_ms is not None or (row.old_until_ms or now_ms) <= now_ms:
            row = row._replace(old_hash=None, old_until_ms=None)
        return row


# --- reads for authentication ---


class TokenView:
    """An immutable view of a token or certificate. A change of the state creates a new one."""

    def __init__(self, row: CredentialRow, roles: Mapping[str, tuple[Grant, ...]]) -> None:
        self.row = row
        self._roles = roles

    @cached_property
    def grants(self) -> Iterable[Grant]:
        """The holder's own grants and those of its roles."""
        return union((_parse_known_grants(self.row.grants), *map(self._roles.get, self.row.roles)))

    def is_valid(self, steady_ms: int) -> bool:
        """Return whether the holder is neither revoked nor expired at `steady_ms`."""
        row = self.row
        return row.over_ms is None and (row.expires_ms is None or steady_ms < row.expires_ms)

    def accepts(self, secret_hash: bytes, steady_ms: int) -> bool:
        """Return whether the secret with this hash is valid at `steady_ms`."""
        row = self.row
        if row.secret_hash is None or not self.is_valid(steady_ms):
            return False
        is_old = row.old_hash is not None and compare_digest(row.old_hash, secret_hash)
        is_old_valid = is_old and row.old_until_ms is not None and steady_ms < row.old_until_ms
        return compare_digest(row.secret_hash, secret_hash) or is_old_valid


class _Holders(Mapping[str, TokenView]):
    """Tokens or certificates, each read on first use, so that their number costs nothing."""

    def __init__(
        self, connection: apsw.Connection, roles: Mapping[str, tuple[Grant, ...]], column: str
    ) -> None:
        self._connection = connection
        self._roles = roles
        self._column = column
        self._kind = "identity IS NOT NULL" if column == "identity" else "identity IS NULL"
        self._known: dict[str, TokenView] = {}

    def __getitem__(self, key: str) -> TokenView:
        if key not in self._known:
            query = f"{_SELECT} WHERE {self._column} = ? AND {self._kind}"
            if (found := self._connection.execute(query, (key,)).fetchone()) is None:
                raise KeyError(key)
            self._known[key] = TokenView(_row(found), self._roles)
        return self._known[key]

    def __iter__(self) -> Iterator[str]:
        query = f"SELECT {self._column} FROM access_tokens WHERE {self._kind} ORDER BY name"
        return (str(key) for (key,) in self._connection.execute(query).fetchall())

    def __len__(self) -> int:
        return sum(1 for _ in self)


class AccessSnapshot(NamedTuple):
    """A view of the access state."""

    connection: apsw.Connection  # from which tokens and certificates are read
    changes: int  # the value of `changes` when it was taken
    tokens: Mapping[str, TokenView]  # by the id in the token string
    certificates: Mapping[str, TokenView]  # by name
    roles: Mapping[str, tuple[Grant, ...]]
    is_on: bool  # whether a token was ever created; until then, everything is allowed
    certificate_role: str  # for certificates that are not in `certificates`


def changes(connection: apsw.Connection) -> int:
    """Return a counter that increases with every change of the access state. Hot path."""
    return int(connection.execute("SELECT changes FROM access_state").get)


def load_snapshot(connection: apsw.Connection) -> AccessSnapshot:
    """Return a view of the access state. It stays valid until `changes` increases."""
    roles = {name: _parse_known_grants(grants) for name, grants in roles_of(connection).items()}
    tokens, certificates = (_Holders(connection, roles, key) for key in ("identity", "name"))
    default = certificate_role(connection)
    return AccessSnapshot(
        connection, changes(connection), tokens, certificates, roles, is_on(connection), default
    )


def is_on(connection: apsw.Connection) -> bool:
    """Return whether access control is on, which it is once a token has been created."""
    return bool(connection.execute("SELECT is_on FROM access_state").get)


def certificate_role(connection: apsw.Connection) -> str:
    """Return the role of certificates that have no entry of their own, or NO_ROLE."""
    return str(connection.execute("SELECT role FROM access_certificate_role").get or ADMIN)


def describe_certificate_role(connection: apsw.Connection) -> dict[str, Any]:
    """Return that role, and whether it includes the grant `admin`."""
    role = certificate_role(connection)
    return {"role": role, "is_admin": role != NO_ROLE and ADMIN in roles_of(connection)[role]}


def scan(connection: apsw.Connection, after: str = "") -> Iterator[CredentialRow]:
    """Yield the tokens and certificates after a name, in order."""
    return map(_row, connection.execute(f"{_SELECT} WHERE name > ? ORDER BY name", (after,)))


def find(connection: apsw.Connection, name: Any) -> CredentialRow | None:
    """Return the row with this name, or None."""
    if not isinstance(name, str):
        return None
    found = connection.execute(f"{_SELECT} WHERE name = ?", (name,)).fetchone()
    return None if found is None else _row(found)


def roles_of(connection: apsw.Connection) -> dict[str, tuple[str, ...]]:
    """Return the grants of every role, the built-in ones first."""
    found: Iterable[Any] = connection.execute("SELECT name, grants FROM access_roles ORDER BY name")
    return {**BUILT_IN_ROLES, **{name: tuple(msgpack.unpackb(grants)) for name, grants in found}}


def next_due(connection: apsw.Connection) -> int | None:
    """Return the steady time at which the next token, old secret or old row expires."""
    due_ms = connection.execute(
        "SELECT min(due_ms) FROM access_tokens WHERE due_ms IS NOT NULL"
    ).get
    return None if due_ms is None else int(due_ms)


# --- operations ---


def create(
    apply: Apply,
    name: Any,
    identity: Any,
    secret_hash: Any,
    grants: Any,
    roles: Any,
    lifetime_ms: Any,
) -> bool | Rejection:
    """Apply `access.create`. Return whether this is the first row, which turns access control on.

    Without an id and a hash, `name` is that of a certificate. A lifetime of 0 means no expiry.
    """
    if problem := validate_name(name, "name"):
        return malformed(problem)
    is_token = _is_identity(identity) and _is_hash(secret_hash)
    if not (is_token or identity is secret_hash is None) or not is_count(lifetime_ms):
        return malformed("access.create: expected an id, a hash and a lifetime")
    if rejection := _check_grants_and_roles(apply.connection, grants, roles):
        return rejection
    previous = find(apply.connection, name)
    if previous is not None and previous.over_ms is None:
        what = "token" if previous.identity else "certificate"
        return Rejection("token_exists", f'there is a {what} "{name}" already')
    if previous is not None and previous.identity is None and is_token:
        # Without its row, the certificate would get the default role again.
        detail = f'"{name}" is a certificate without rights: a token needs another name'
        return Rejection("token_exists", detail)
    limit = TOKENS_MAX if apply.version >= MANY_TOKENS_SINCE else _TOKENS_MAX_BEFORE
    if previous is None and not _ensure_capacity(apply.connection, limit):
        return Rejection("limit_exceeded", f"there are at most {limit} tokens")
    stored_lifetime_ms, expires_ms = _lifetime_and_expiry(apply, lifetime_ms)
    row = CredentialRow(
        name,
        identity,
        secret_hash,
        old_hash=None,
        old_until_ms=None,
        grants=tuple(grants),
        roles=tuple(roles),
        creator=expand_meta(apply.meta)[0],
        created_ms=apply.wall_ms,
        lifetime_ms=stored_lifetime_ms,
        expires_ms=expires_ms,
    )
    is_first = not is_on(apply.connection)
    apply.connection.execute("UPDATE access_state SET is_on = 1")
    _store(apply.connection, row)
    return is_first


def change(
    apply: Apply, name: Any, grants: Any = None, roles: Any = None, lifetime_ms: Any = None
) -> bool | Rejection:
    """Apply `access.change`. Nil arguments keep their values, and a new lifetime starts now."""
    row = _find_or_reject(apply.connection, name)
    if isinstance(row, Rejection):
        return row
    if lifetime_ms is not None and not is_count(lifetime_ms):
        return malformed("access.change: expected a lifetime")
    grants = row.grants if grants is None else grants
    roles = row.roles if roles is None else roles
    if rejection := _check_grants_and_roles(apply.connection, grants, roles) or _revoked_rejection(
        row
    ):
        return rejection
    row = row.with_expiry_applied(apply.steady_ms)._replace(
        grants=tuple(grants), roles=tuple(roles)
    )
    if lifetime_ms is not None:
        row = _renewed(apply, row, lifetime_ms)
    _store(apply.connection, row)
    return True


def rotate(
    apply: Apply,
    name: Any,
    identity: Any,
    secret_hash: Any,
    overlap_ms: Any,
    lifetime_ms: Any = None,
) -> bool | Rejection:
    """Apply `access.rotate`, which gives a token a new secret.

    The old secret stays valid for `overlap_ms`, but never beyond its own expiry. By default, the
    new secret gets the token's previous lifetime.
    """
    row = _find_or_reject(apply.connection, name)
    if isinstance(row, Rejection):
        return row
    if (
        not _is_hash(secret_hash)
        or not is_count(overlap_ms)
        or not (lifetime_ms is None or is_count(lifetime_ms))
    ):
        return malformed("access.rotate: expected a hash and times")
    if row.identity is None:
        return Rejection("no_secret", f'"{name}" is a certificate: certificates have no token')
    if row.identity != identity:
        return unknown_token(apply.connection, name)  # another token now has this name
    if rejection := _revoked_rejection(row):
        return rejection
    row = row.with_expiry_applied(apply.steady_ms)
    old_hash, old_until_ms = None, None
    if overlap_ms and row.over_ms is None:
        old_until_ms = apply.steady_ms + min(overlap_ms, OVERLAP_MS_MAX)
        old_hash, old_until_ms = row.secret_hash, min(old_until_ms, row.expires_ms or old_until_ms)
    row = _renewed(apply, row, (row.lifetime_ms or 0) if lifetime_ms is None else lifetime_ms)
    _store(
        apply.connection,
        row._replace(secret_hash=secret_hash, old_hash=old_hash, old_until_ms=old_until_ms),
    )
    return True


def revoke(apply: Apply, name: Any) -> bool | Rejection:
    """Apply `token.revoke`, which is permanent. Return False if it was already revoked."""
    row = _find_or_reject(apply.connection, name)
    if isinstance(row, Rejection):
        return row
    if not row.is_revoked:
        row = row.with_expiry_applied(apply.steady_ms)
        over_ms = apply.steady_ms if row.over_ms is None else row.over_ms
        row = row._replace(is_revoked=True, over_ms=over_ms, old_hash=None, old_until_ms=None)
        _store(apply.connection, row)
        return True
    return False


def expire(apply: Apply, steady_ms: Any) -> int | Rejection:
    """Apply `access.expire`, and return the number of rows changed.

    Never run ahead of the clock.
    """
    if not is_count(steady_ms):
        return malformed("access.expire: expected a non-negative integer")
    connection, now_ms = apply.connection, min(steady_ms, apply.steady_ms)
    due: list[Any] = connection.execute(
        f"{_SELECT} WHERE due_ms <= ? ORDER BY due_ms, name LIMIT ?", (now_ms, TOKENS_EXPIRED_MAX)
    ).fetchall()
    for row in map(_row, due):
        if row.over_ms is not None:
            connection.execute("DELETE FROM access_tokens WHERE name = ?", (row.name,))
            _record_change(connection)
        else:
            _store(connection, row.with_expiry_applied(now_ms))
    return len(due)


def set_role(apply: Apply, name: Any, grants: Any) -> bool | Rejection:
    """Apply `access.role`, and return whether the role is new. It affects existing holders too."""
    if problem := validate_name(name, "name"):
        return malformed(problem)
    if rejection := _built_in_rejection(name) or _check_grants_and_roles(
        apply.connection, grants, ()
    ):
        return rejection
    is_new = name not in (existing := roles_of(apply.connection))
    if is_new and len(existing) - len(BUILT_IN_ROLES) >= ROLES_MAX:
        return Rejection("limit_exceeded", f"there are at most {ROLES_MAX} roles")
    apply.connection.execute(
        "INSERT OR REPLACE INTO access_roles VALUES(?, ?)", (name, msgpack.packb(grants))
    )
    _record_change(apply.connection)
    return is_new


def remove_role(apply: Apply, name: Any) -> bool | Rejection:
    """Apply `role.remove`, unless the role is still in use."""
    connection = apply.connection
    if rejection := _built_in_rejection(name) or _unknown_role(connection, name):
        return rejection
    query = "SELECT name, roles FROM access_tokens WHERE over_ms IS NULL AND instr(roles, ?)"
    found: Iterable[Any] = connection.execute(f"{query} ORDER BY name", (msgpack.packb(name),))
    if users := [user for user, roles in found if name in msgpack.unpackb(roles)]:
        more = f" and {len(users) - 3} more" if len(users) > 3 else ""
        return Rejection("role_in_use", f'{", ".join(users[:3])}{more}: have the role "{name}"')
    if name != NO_ROLE and name == certificate_role(connection):
        detail = f'"{name}" is the default role of certificates: choose another one first'
        return Rejection("role_in_use", detail)
    connection.execute("DELETE FROM access_roles WHERE name = ?", (name,))
    _record_change(connection)
    return True


def set_certificate_role(apply: Apply, role: Any) -> bool | Rejection:
    """Apply `certificate_role.set`, and return whether it changed anything.

    The role applies to certificates that have no entry of their own.
    """
    connection = apply.connection
    if problem := validate_name(role, "role"):
        return malformed(problem)
    if role != NO_ROLE and (rejection := _unknown_role(connection, role)):
        return rejection
    if role == certificate_role(connection):
        return False
    connection.execute("INSERT OR REPLACE INTO access_certificate_role VALUES(0, ?)", (role,))
    _record_change(connection)
    return True


# --- rows ---

_COLUMNS: Final = ", ".join(CredentialRow._fields)
_CACHED_MAX: Final = 2_048  # every change of the access state reloads the rows of all connections
_LISTS: Final = slice(5, 7)  # grants and roles
_SELECT: Final = f"SELECT {_COLUMNS} FROM access_tokens"


@lru_cache(_CACHED_MAX)
def _row(found: Any) -> CredentialRow:
    values = [*found[:-1], bool(found[-1])]
    values[_LISTS] = (tuple(msgpack.unpackb(packed)) for packed in found[_LISTS])
    return CredentialRow._make(values)


def _store(connection: apsw.Connection, row: CredentialRow) -> None:
    values: list[Any] = [*row]
    values[_LISTS] = (msgpack.packb(texts) for texts in values[_LISTS])
    connection.execute(
        f"INSERT OR REPLACE INTO access_tokens({_COLUMNS}, due_ms)"
        f" VALUES({'?, ' * len(CredentialRow._fields)}?)",
        (*values, row.due_ms),
    )
    _record_change(connection)


def _record_change(connection: apsw.Connection) -> None:
    connection.execute("UPDATE access_state SET changes = changes + 1")


def _ensure_capacity(connection: apsw.Connection, limit: int) -> bool:
    """Ensure space for one more row. If the table is full, delete the token that ended first."""
    if connection.execute("SELECT count(*) FROM access_tokens").get < limit:
        return True
    connection.execute(
        "DELETE FROM access_tokens WHERE name = (SELECT name FROM access_tokens"
        " WHERE over_ms IS NOT NULL AND identity IS NOT NULL ORDER BY over_ms, name LIMIT 1)"
    )
    return connection.changes() > 0


def _lifetime_and_expiry(apply: Apply, lifetime_ms: int) -> tuple[int | None, int | None]:
    """Return the capped lifetime and the expiry time, or two Nones for no expiry."""
    if not lifetime_ms:
        return None, None
    lifetime_ms = min(lifetime_ms, TTL_MS_MAX)
    return lifetime_ms, apply.steady_ms + lifetime_ms


def _renewed(apply: Apply, row: CredentialRow, lifetime_ms: int) -> CredentialRow:
    lifetime, expires_ms = _lifetime_and_expiry(apply, lifetime_ms)
    return row._replace(lifetime_ms=lifetime, expires_ms=expires_ms, over_ms=None)


def _grant(text: str) -> Grant | None:
    try:
        return parse(text)
    except Malformed:
        return None


@lru_cache(ROLES_MAX + _CACHED_MAX)
def _parse_known_grants(texts: tuple[str, ...]) -> tuple[Grant, ...]:
    """Parse the grants that this release knows. A newer release may have written others."""
    return tuple(grant for grant in map(_grant, texts) if grant is not None)


# --- rejections ---


def unknown_token(connection: apsw.Connection, name: object) -> Rejection:
    """Return the rejection for an unknown token, with a spelling suggestion."""
    query = "SELECT name FROM access_tokens ORDER BY name LIMIT ?"
    names: Iterable[Any] = connection.execute(query, (_TOKENS_MAX_BEFORE,))  # more take too long
    hint = did_you_mean(name, [each for (each,) in names])
    return Rejection("unknown_token", f'there is no token "{name}"{hint}')


def _find_or_reject(connection: apsw.Connection, name: Any) -> CredentialRow | Rejection:
    return find(connection, name) or unknown_token(connection, name)


def _revoked_rejection(row: CredentialRow) -> Rejection | None:
    if not row.is_revoked:
        return None
    return Rejection("token_revoked", f'"{row.name}" is permanently revoked: create it again')


def _built_in_rejection(name: Any) -> Rejection | None:
    if not isinstance(name, str) or name not in BUILT_IN_ROLES:
        return None
    return Rejection("built_in_role", f'"{name}" is the same in every cluster: take another name')


def _unknown_role(connection: apsw.Connection, name: Any) -> Rejection | None:
    query = "SELECT 1 FROM access_roles WHERE name = ?"
    if isinstance(name, str) and (name in BUILT_IN_ROLES or connection.execute(query, (name,)).get):
        return None
    roles = [*roles_of(connection)]
    return Rejection("unknown_role", f'there is no role "{name}"{did_you_mean(name, roles)}')


def _check_grants_and_roles(
    connection: apsw.Connection, grants: Any, roles: Any
) -> Rejection | None:
    if not _is_string_list(grants) or not _is_string_list(roles):
        return malformed("grants and roles are lists of texts")
    if len(grants) + len(roles) > GRANTS_MAX:
        return Rejection("limit_exceeded", f"at most {GRANTS_MAX} grants and roles")
    if sum(len(text.encode()) for text in (*grants, *roles)) > GRANTS_BYTES_MAX:
        return Rejection("limit_exceeded", f"at most {GRANTS_BYTES_MAX} bytes of grants")
    rejections = (_unknown_role(connection, role) for role in roles)
    return next((rejection for rejection in rejections if rejection), None)


def _is_string_list(value: Any) -> bool:
    return isinstance(value, list | tuple) and all(isinstance(text, str) for text in value)


def _is_identity(value: Any) -> bool:
    return isinstance(value, str) and 0 < len(value) <= IDENTITY_LENGTH_MAX


def _is_hash(value: Any) -> bool:
    return isinstance(value, bytes) and len(value) == HASH_BYTES
