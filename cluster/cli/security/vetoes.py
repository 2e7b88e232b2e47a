"""`cluster veto ...`: manage rules that can reject writes."""

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.times import show_time
from cluster.cli.framework.session import Cli, Wide
from tremula.events.topics import did_you_mean

COLUMNS = ("rule", "about", "asks", "mode", "refused", "passed", "nodes", "note")
FIRST_COLUMNS = ("rule", "about", "mode", "refused", "passed", "note")

Name = Annotated[str, typer.Argument(help="The rule's name.")]


async def _list(cli: Cli, wide: Wide = False) -> None:
    """List veto rules with their violation counts."""
    async with cli.client() as client:
        rules = await client.vetoes.list()
    cli.out.show_table({"rules": rules}, COLUMNS, map(_row, rules), first=FIRST_COLUMNS, wide=wide)
    if not rules:
        cli.out.note("no veto rules")


async def _show(cli: Cli, name: Name) -> None:
    """Show a veto rule and its last violation."""
    async with cli.client() as client:
        rules = await client.vetoes.list()
    rule = next((each for each in rules if each["name"] == name), None)
    if rule is None:
        hint = did_you_mean(name, [each["name"] for each in rules])
        raise Failure(f'there is no veto rule "{name}"{hint}')
    last = rule["last"]
    shown = {key: value for key, value in rule.items() if value not in (None, [], False)}
    if last is not None:
        at = show_time(last["time_ms"])
        shown["last"] = f"{at} {last['operation']} {last['about']}: {last['reason']}"
    cli.out.show_table(rule, ("key", "value"), [*map(_cells, shown.items())])


async def _set(
    cli: Cli,
    name: Name,
    require: Annotated[
        str | None,
        typer.Argument(help="Condition that a write must satisfy, such as 'json.total > 0'."),
    ] = None,
    schema: Annotated[
        str | None,
        typer.Option(
            "--schema", help="Validate against this JSON Schema instead: inline JSON, or @FILE."
        ),
    ] = None,
    ask: Annotated[
        str | None,
        typer.Option(
            "--ask", help="Send a request to this topic instead, and let the reply decide."
        ),
    ] = None,
    keys: Annotated[
        str | None, typer.Option("--keys", help="Apply to keys with this prefix.")
    ] = None,
    topics: Annotated[
        str | None, typer.Option("--topics", help="Apply to topics that match this pattern.")
    ] = None,
    queues: Annotated[
        str | None, typer.Option("--queues", help="Apply to jobs in this queue.")
    ] = None,
    operations: Annotated[
        list[str] | None,
        typer.Option(
            "--operation",
            help="Apply to this operation: put, delete, publish, respond, job or member. "
            "Repeatable.",
        ),
    ] = None,
    reason: Annotated[
        str | None, typer.Option("--reason", help="Error message for a rejected write.")
    ] = None,
    mode: Annotated[
        str | None,
        typer.Option(
            "--mode", help="enforce (reject), warn (allow and report) or audit (only count)."
        ),
    ] = None,
    on_failure: Annotated[
        str | None,
        typer.Option(
            "--on-failure", help="What to do if the rule cannot be evaluated: refuse or allow."
        ),
    ] = None,
    priority: Annotated[
        int | None, typer.Option("--priority", help="Evaluation order, lowest first. Default: 100.")
    ] = None,
    covers_handlers: Annotated[
        bool,
        typer.Option(
            "--covers-handlers",
            help="Also check the writes of handlers and jobs that run on the nodes.",
        ),
    ] = False,
) -> None:
    """Create or replace a veto rule on every node. Omitted options return to their defaults."""
    async with cli.client() as client:
        changed = await client.vetoes.set(
            name, require, schema=_schema(schema), ask=ask,
            keys=keys, topics=topics, queues=queues, operations=operations or None,
            reason=reason, mode=mode, on_failure=on_failure, priority=priority,
            covers_handlers=covers_handlers,
        )  # fmt: skip
    cli.out.print_result(
        f"{'set' if changed else 'unchanged'}: {name}", {"name": name, "changed": changed}
    )


async def _remove(cli: Cli, name: Name) -> None:
    """Delete a rule created by `veto set`.

    To delete a rule of a configuration file, edit the file.
    """
    async with cli.client() as client:
        await client.vetoes.remove(name)
    cli.out.print_result(f"removed: {name}", {"name": name})


async def _enable(cli: Cli, name: Name) -> None:
    """Enable a disabled rule."""
    async with cli.client() as client:
        changed = await client.vetoes.enable(name)
    word = "enabled" if changed else "already enabled"
    cli.out.print_result(f"{word}: {name}", {"name": name, "changed": changed})


async def _disable(cli: Cli, name: Name) -> None:
    """Disable a rule, even one defined in a configuration file."""
    async with cli.client() as client:
        changed = await client.vetoes.disable(name)
    word = "disabled" if changed else "already disabled"
    cli.out.print_result(f"{word}: {name}", {"name": name, "changed": changed})


def _schema(given: str | None) -> object:
    """Parse --schema: inline JSON, or @FILE."""
    if given is None:
        return None
    try:
        text = Path(given[1:]).read_bytes() if given.startswith("@") else given
        return json.loads(text)
    except OSError as error:
        raise Failure(f"--schema: {given[1:]} cannot be read: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise Failure(f"--schema: invalid JSON: {error}") from None


def _row(rule: dict[str, Any]) -> list[object]:
    scopes = [rule[key] for key in ("keys", "topics", "queues") if rule[key] is not None]
    notes = [] if rule["enabled"] else ["disabled"]
    notes += [f"{name} has another one" for name in rule["differing"]]
    return [
        rule["name"],
        " ".join([*rule["operations"], *scopes]),
        rule["require"] or rule["ask"] or rule["type"],
        rule["mode"],
        rule["refused"],
        rule["passed"],
        ", ".join(rule["nodes"]) or None,
        "; ".join(notes) or None,
    ]


def _cells(item: tuple[str, Any]) -> list[object]:
    key, value = item
    if isinstance(value, dict):
        return [key, json.dumps(value, ensure_ascii=False)]
    return [key, ", ".join(map(str, value)) if isinstance(value, list) else value]


COMMANDS = {
    "veto list": _list,
    "veto show": _show,
    "veto set": _set,
    "veto remove": _remove,
    "veto enable": _enable,
    "veto disable": _disable,
}
