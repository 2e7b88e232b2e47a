"""`cluster token ...` and `cluster role ...`: manage access.

A secret is the only thing printed to standard output, so that `TOKEN=$(cluster token create ci
...)` works.
"""

from datetime import datetime
from typing import Annotated, Any

import typer

from cluster.cli.console.output import Brief
from cluster.cli.console.quantities import duration_option, parse_size
from cluster.cli.framework.paging import After, Limit, Search, note_next_page
from cluster.cli.framework.session import Cli, Wide
from cluster.core.machine.access.grants import parse
from tremula.client.api.admin.tokens import NEVER
from tremula.errors import Malformed
from tremula.values.units import format_size, parse_duration

COLUMNS = ("name", "state", "expires", "may", "kind", "creator", "created", "quota", "used")
NO_QUOTA = "none"


def _grant(text: str) -> str:
    """Validate a grant locally."""
    try:
        return str(parse(text))
    except Malformed as problem:
        raise typer.BadParameter(problem.detail) from None


def _expiry(text: str) -> str:
    if text != NEVER and not parse_duration(text):
        raise ValueError(f'expected a duration like 90d, or "{NEVER}"')
    return text


NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Token name.")]
RoleArgument = Annotated[str, typer.Argument(metavar="NAME", help="Role name.")]
Grants = Annotated[
    list[str] | None,
    typer.Option(
        "--grant",
        parser=_grant,
        metavar="ACTION:SCOPE",
        help="A grant, such as keys.read:app/. Repeatable.",
    ),
]
Roles = Annotated[
    list[str] | None,
    typer.Option("--role", metavar="ROLE", help="A role, such as reader. Repeatable."),
]
Expires = Annotated[
    str | None,
    typer.Option(
        "--expires",
        parser=_expiry,
        metavar="DURATION",
        help=f"Lifetime from now, such as 7d, or {NEVER}.",
    ),
]
Quota = Annotated[
    int | None,
    typer.Option(
        "--quota",
        parser=lambda text: 0 if text == NO_QUOTA else parse_size(text),
        metavar="SIZE",
        help=f"How much it may write per day (UTC), such as 1GiB, or {NO_QUOTA}.",
    ),
]


async def _create(
    cli: Cli,
    name: Annotated[str, typer.Argument(help="Token name, such as that of the user or service.")],
    grant: Grants = None,
    role: Roles = None,
    expires: Expires = None,
    quota: Quota = None,
    for_certificate: Annotated[
        bool,
        typer.Option(
            "--for-certificate",
            help="Grant the permissions to the certificate NAME instead of creating a token.",
        ),
    ] = False,
) -> None:
    """Create a token and print it. It cannot be shown again.

    The token expires after 90 days unless --expires is given.
    """
    if not grant and not role:
        raise typer.BadParameter("specify at least one --grant ACTION:SCOPE or --role ROLE")
    async with cli.client() as client:
        created = await client.tokens.create(
            name,
            grant or [],
            roles=role or [],
            expires=expires,
            is_certificate=for_certificate,
            quota_bytes=quota,
        )
    _print_secret(cli, created)
    if for_certificate:
        cli.out.note(f"the certificate {name} now has exactly these permissions")
    _warn_of_prefixes(cli, grant)
    if created["is_first"]:
        cli.out.note(
            "This is the first token, so the cluster now rejects clients without a token or"
            " a certificate.\nFor full access on a node's machine, use --token-file"
            " DATA_DIR/operator-token",
            style="yellow",
        )


async def _list(
    cli: Cli, wide: Wide = False, search: Search = None, after: After = None, limit: Limit = None
) -> None:
    """List tokens and registered certificates with their permissions."""
    async with cli.client() as client:
        found = await client.tokens.list(after=after, limit=limit, search=search)
        must_warn = cli.tls is not None and (await client.tokens.certificate_role())["is_admin"]
    cli.out.show_table({"tokens": found}, COLUMNS, map(_row, found), wide=wide)
    if not found and not (search or after):
        cli.out.note("no tokens; create one with `cluster token create`")
    if must_warn:
        cli.out.note(
            "Every client certificate that is not listed here is an admin."
            " `cluster certs default-role none` turns that off.",
            style="yellow",
        )
    note_next_page(cli.out, found, "name", limit)


async def _show(cli: Cli, name: NameArgument) -> None:
    """Show the details of a token, without its secret."""
    async with cli.client() as client:
        found = await client.tokens.info(name)
    details = [
        ("name", name),
        ("kind", found["kind"]),
        ("state", found["state"]),
        ("grants", found["grants"]),
        ("roles", found["roles"]),
        ("created", f"{_format_minute(found['created_ms'])} by {found['creator'] or 'unknown'}"),
        ("expires", _format_minute(found["expires_ms"]) or NEVER),
        ("ended", _format_minute(found["ended_ms"])),
        ("old secret until", _format_minute(found["old_secret_until_ms"])),
        ("quota", _format_quota(found)),
    ]
    cli.out.show(found, lambda: cli.out.print_fields(details))


async def _change(
    cli: Cli,
    name: NameArgument,
    grant: Grants = None,
    role: Roles = None,
    expires: Expires = None,
    quota: Quota = None,
) -> None:
    """Change a token's grants, roles, expiry or quota. Omitted options keep their values.

    --grant replaces all of the token's grants, and --role all of its roles, so repeat the ones to
    keep. `cluster token show` lists them.
    """
    if not grant and not role and not expires and quota is None:
        raise typer.BadParameter("specify --grant, --role, --expires or --quota")
    async with cli.client() as client:
        await client.tokens.change(
            name, grant or None, roles=role or None, expires=expires, quota_bytes=quota
        )
    cli.out.print_result(f"changed: {name}", {"changed": name})
    _warn_of_prefixes(cli, grant)


async def _rotate(
    cli: Cli,
    name: NameArgument,
    overlap: Annotated[
        int | None,
        duration_option("--overlap", help="How long the old secret stays valid. Default: 1d."),
    ] = None,
    expires: Expires = None,
) -> None:
    """Generate a new secret for a token and print it once. Its permissions are unchanged."""
    async with cli.client() as client:
        text = None if overlap is None else f"{overlap}ms"
        rotated = await client.tokens.rotate(name, overlap=text, expires=expires)
    _print_secret(cli, rotated)
    until = _format_minute(rotated["old_secret_until_ms"])
    cli.out.note(f"the old secret {f'is valid until {until}' if until else 'has expired'}")


async def _revoke(cli: Cli, name: NameArgument) -> None:
    """Revoke a token or certificate permanently, and close its connections."""
    async with cli.client() as client:
        is_new = await client.tokens.revoke(name)
    cli.out.print_result(f"{'revoked' if is_new else 'already revoked'}: {name}", {"revoked": name})


async def _set_role(
    cli: Cli,
    name: Annotated[
        str, typer.Argument(help="Role name. Changes apply to everyone who has the role.")
    ],
    grant: Grants = None,
) -> None:
    """Create a role or replace all of its grants, for use with `cluster token create --role`."""
    if not grant:
        raise typer.BadParameter("specify at least one --grant ACTION:SCOPE")
    async with cli.client() as client:
        is_new = await client.tokens.set_role(name, grant)
    cli.out.print_result(f"{'set' if is_new else 'changed'}: {name}", {"role": name, "new": is_new})
    _warn_of_prefixes(cli, grant)


async def _list_roles(cli: Cli) -> None:
    """List roles, starting with the built-in ones."""
    async with cli.client() as client:
        found = await client.tokens.roles()
    rows = [(role["name"], role["built_in"], Brief(", ".join(role["grants"]))) for role in found]
    cli.out.show_table({"roles": found}, ("name", "built_in", "grants"), rows)


async def _remove_role(cli: Cli, name: RoleArgument) -> None:
    """Delete a role that is not in use."""
    async with cli.client() as client:
        await client.tokens.remove_role(name)
    cli.out.print_result(f"removed: {name}", {"removed": name})


def _print_secret(cli: Cli, created: dict[str, Any]) -> None:
    """Print a new token, and a reminder to save it."""
    if created["token"] is None:
        cli.out.show(created, lambda: None)
        return
    cli.out.show(created, lambda: cli.out.line(created["token"]))
    until = _format_minute(created["expires_ms"])
    ends = "does not expire" if until is None else f"expires on {until}"
    cli.out.note(f"save the token now, because it cannot be shown again; it {ends}")


def _warn_of_prefixes(cli: Cli, grants: list[str] | None) -> None:
    """Warn that `keys.read:app` also matches `apple`, which is rarely intended."""
    for grant in map(parse, grants or []):
        scope = grant.scope
        if grant.action.startswith("keys.") and scope and scope[-1].isalnum():
            cli.out.note(
                f'{grant} matches every key that begins with "{scope}", such as "{scope}2":'
                f" use {grant}/ for the keys below it",
                style="yellow",
            )


def _row(found: dict[str, Any]) -> list[object]:
    return [
        found["name"],
        found["state"],
        _format_minute(found["expires_ms"]) or NEVER,
        Brief(", ".join((*found["roles"], *found["grants"])), 40),
        found["kind"],
        found["creator"],
        _format_minute(found["created_ms"]),
        *(_format_size(found.get(name)) for name in ("quota_bytes", "used_bytes")),
    ]


def _format_size(size: int | None) -> str | None:
    return None if size is None else format_size(size)


def _format_quota(found: dict[str, Any]) -> str:
    if not found.get("quota_bytes"):
        return NO_QUOTA
    quota, used = format_size(found["quota_bytes"]), format_size(found["used_bytes"])
    return f"{quota} per day, {used} used, resets {_format_minute(found['quota_reset_ms'])}"


def _format_minute(wall_ms: int | None) -> str | None:
    """Format a time to the minute."""
    if wall_ms is None:
        return None
    return datetime.fromtimestamp(wall_ms / 1000).strftime("%Y-%m-%d %H:%M")


COMMANDS = {
    "token create": _create,
    "token list": _list,
    "token show": _show,
    "token change": _change,
    "token rotate": _rotate,
    "token revoke": _revoke,
    "role set": _set_role,
    "role list": _list_roles,
    "role remove": _remove_role,
}
