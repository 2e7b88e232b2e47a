"""`cluster hook test | history | replay`: run handlers on past events and list attempts.

- `test` has a node match a range of the log against a handler, page by page, and adds up the
  results. It stores nothing.
- `history` merges the recent attempts that each node keeps in memory.
- `replay` delivers a range of the log again to each consumer group of the handler.
"""

from collections import Counter
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import cell, cells_of
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.session import Cli, Wide
from cluster.cli.groups.replays import (
    EARLIEST,
    RETENTION_HINT,
    ReplayKey,
    ReplayRate,
    ReplayWait,
    check_retained,
    revision_at,
    wait_for_replay,
)
from cluster.cli.hooks.attempts import (
    attempt_table,
    call_column,
    function_column,
    query_nodes,
    warn_of_missing_nodes,
)
from cluster.core.system.terminal import count_of
from hooks.configuration.discovery import read_handlers_file
from hooks.routing import RoutingVerdict
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.topics import did_you_mean
from tremula.values.units import as_duration

SHOWN_DEFAULT = 20
RUN_TIMEOUT_MS = 60_000  # an attempt may take as long as its handler's timeout
RANGE_HELP = (
    "An inclusive range of revisions, times (2026-01-31T12:00) or ages (10m). "
    "Omit FROM to start at the oldest event, or TO to end at the newest."
)


async def _test(
    cli: Cli,
    name: HandlerName,
    against: Annotated[str, typer.Option("--against", metavar="FROM..TO", help=RANGE_HELP)],
    run: Annotated[
        bool,
        typer.Option("--run", help="Also run the handler on each match and print its effects."),
    ] = False,
    file: Annotated[
        Path | None,
        typer.Option("--file", help="Use the definition in this file instead of the active one."),
    ] = None,
    limit: MaxResults = SHOWN_DEFAULT,
) -> None:
    """Test a handler's pattern and filter on past events.

    With --run, also call the handler, on a node or in one of its workers. The effects that it
    returns are printed and discarded, but its own side effects are real.
    """
    total: dict[str, Any] = {
        "handler": name,
        "examined": 0,
        "replayed": 0,
        "matches": [],
        "errors": [],
        "runs": [],
    }
    counts: Counter[str] = Counter()
    policy = None if file is None else _policy(file, name)
    async with cli.client() as client:
        first, last = await _range(client, against)
    endpoint = await _endpoint_with_code(cli, name) if run else None
    async with cli.client(endpoint) as client:
        next_revision: int | None = first
        while next_revision is not None and not (run and len(total["runs"]) >= limit):
            page = await client.hooks.test(
                name,
                next_revision,
                last,
                run=run,
                policy=policy,
                limit=limit,
                timeout=as_duration(max(int(cli.timeout_s * 1000), RUN_TIMEOUT_MS if run else 0)),
            )
            total |= {"node": page["node"], "from": first, "to": page["to"]}
            last = page["to"]
            total["examined"] += page["examined"]
            total["replayed"] += page["replayed"]
            counts.update(page["counts"])
            for found in ("matches", "errors", "runs"):
                total[found] = [*total[found], *page[found]][:limit]
            next_revision = page["next_revision"]
            if next_revision is not None:
                cli.out.note(f"{total['examined']} events, at revision {next_revision}")
    total |= {"counts": {verdict.value: counts[verdict.value] for verdict in RoutingVerdict}}
    total["next_revision"] = next_revision
    cli.out.show(total, lambda: _show_test_results(cli, total, run=run))
    failed = [each for each in total["runs"] if each["outcome"] != "done"]
    if total["errors"] or failed:
        raise typer.Exit(Exit.DEFINITE_ERROR)


def _show_test_results(cli: Cli, total: dict[str, Any], *, run: bool) -> None:
    counts = total["counts"]
    cli.out.line(
        f"{total['handler']} on {total['examined']} events, {total['from']} to {total['to']}: "
        f"{counts['match']} match, {counts['error']} cannot be evaluated"
    )
    cli.out.print_fields(
        [
            ("topic does not match", counts["pattern"]),
            ("hidden by publish_topics", counts["not_published"]),
            ("condition is false", counts["filter"]),
            ("skipped replays and redrives", total["replayed"]),
        ]
    )
    columns: tuple[str, ...] = ("revision", "topic", "key")
    if total["errors"]:
        cli.out.line("\nevents whose condition cannot be evaluated")
        failed = (*columns, "error")
        cli.out.table(failed, [cells_of(each, failed, "error") for each in total["errors"]])
    if run:
        cli.out.line(f"\nattempts on {total['node']} (dry run, nothing was stored)")
        ran = (*columns, "outcome", "duration_ms", "error", *function_column(total["runs"]))
        cli.out.table(ran, [cells_of(each, ran, "error") for each in total["runs"]])
        for each in total["runs"]:
            for effect, arguments in each["effects"]:
                text = _format_arguments(arguments, whole=not cli.out.is_interactive)
                cli.out.line(f"  {each['revision']}: would {effect} {text}")
        if total["next_revision"] is not None:
            cli.out.note(
                f"stopped before revision {total['next_revision']}: raise --limit to continue"
            )
    elif total["matches"]:
        cli.out.line("\nfirst matches")
        columns += function_column(total["matches"])
        cli.out.table(columns, [cells_of(each, columns) for each in total["matches"]])


def _policy(file: Path, name: str) -> dict[str, Any]:
    """Return the policy of the named handler in a file."""
    found = read_handlers_file(file)
    handlers = {candidate.handler.name: candidate.handler for candidate in found.handlers}
    if name in handlers:
        return handlers[name].policy()
    # Ignore unrelated problems: a node's configuration file has other sections too.
    problems = [each for each in found.problems if each.name == name or not handlers]
    if problems:
        raise Failure("; ".join(map(str, problems)), code=Exit.USAGE)
    text = f'{file} has no handler "{name}"{did_you_mean(name, handlers)}'
    raise Failure(text, code=Exit.USAGE)


async def _endpoint_with_code(cli: Cli, name: str) -> list[tuple[str, int]]:
    """Return the first endpoint whose node has the handler's code, or one of its workers."""
    info: dict[str, Any] = {}
    refusal: TremulaError | None = None
    for endpoint in cli.endpoints:
        try:
            async with cli.client([endpoint]) as client:
                info = await client.hooks.info(name)
                node = client.node
        except TremulaError as error:
            refusal = refusal or error
            continue
        has_code = node in info["node_names"] if "workers" in info else info["defined_here"]
        if has_code:
            return [endpoint]
    if info.get("workers"):
        raise Failure(
            f"the workers of handler {name} are connected to other nodes",
            hint=f"Add one of them to --endpoints: {', '.join(info['node_names'])}.",
        )
    if "workers" in info:
        raise Failure(f"no worker runs handler {name}", hint="Start its worker, or omit --run.")
    if isinstance(refusal, TremulaError):
        raise refusal
    raise Failure(
        f"none of the queried nodes has the code of handler {name}",
        hint="Add a node that has it to --endpoints. `cluster hook info` lists them.",
    )


async def _history(
    cli: Cli, name: HandlerName, limit: MaxResults = SHOWN_DEFAULT, wide: Wide = False
) -> None:
    """List a handler's recent attempts, newest first."""
    reached = await query_nodes(cli, "hooks.history", [name, limit])
    attempts = [
        {**attempt, "node": response["node"]}
        for response in reached
        for attempt in response["attempts"]
    ]
    attempts.sort(key=lambda attempt: -int(attempt.get("started_ms") or 0))
    del attempts[limit:]
    outcome = ("outcome", *call_column(attempts), "said")
    cli.out.show_table(
        {"handler": name, "attempts": attempts, "nodes_answered": len(reached)},
        *attempt_table(attempts),
        first=("started", "revision", "key", *function_column(attempts), *outcome),
        wide=wide,
    )
    if not attempts:
        cli.out.note("no recent attempts; nodes forget them when they restart")
    warn_of_missing_nodes(cli, reached, "their attempts are not included")


async def _replay(
    cli: Cli,
    name: HandlerName,
    place: Annotated[str, typer.Argument(metavar="FROM..TO", help=RANGE_HELP)],
    rate: ReplayRate = None,
    key: ReplayKey = None,
    wait: ReplayWait = False,
) -> None:
    """Deliver past events to a handler again, marked as replayed. Its position is unchanged.

    For events that have failed, use `cluster dlq redrive`. For a hook on keys, use
    `cluster hook resync`.
    """
    given = {"key": key, "rate_per_s": rate}
    options = {option: value for option, value in given.items() if value is not None} or None
    replays: list[dict[str, Any]] = []
    async with cli.client() as client:
        groups = (await client.hooks.info(name))["groups"]
        if not groups:
            raise Failure(f"no node has started handler {name} yet")
        first, last = await _range(client, place)
        start = place.partition("..")[0] or EARLIEST
        await check_retained(cli, client, groups[0], start, (first, last), key=key)
        for group in groups:
            replay_id = await client.request("replay.start", [group, first, last, options])
            replays.append({"id": replay_id, "group": group})
        if wait:
            replays = [await wait_for_replay(cli, client, replay["id"]) for replay in replays]
    shown = ", ".join(str(replay["id"]) for replay in replays)
    ended = f": {count_of(sum(replay['emitted'] for replay in replays), 'event')}" if wait else ""
    cli.out.print_result(
        f"replay {shown} of handler {name}{ended}", {"handler": name, "replays": replays}
    )


async def _range(client: TrioClient, text: str) -> tuple[int, int | None]:
    """Resolve FROM..TO to revisions. The end is None for the newest event."""
    first, dots, last = text.partition("..")
    if not dots:
        raise typer.BadParameter(f"{RANGE_HELP} Got {text!r}")
    begin = await revision_at(client, first or EARLIEST, "FROM")
    end = await revision_at(client, last, "TO", before=True) if last else None
    if end is not None and end < begin:
        if first.isdigit() and last.isdigit():
            raise typer.BadParameter(f"FROM..TO: {first} comes after {last}")
        raise Failure(f"there are no events between {first} and {last}", hint=RETENTION_HINT)
    return begin, end


def _format_arguments(arguments: list[Any], *, whole: bool) -> str:
    kept = list(arguments)
    while kept and kept[-1] is None:
        kept.pop()
    return " ".join(cell(argument, whole=whole) for argument in kept)


COMMANDS = {"hook test": _test, "hook history": _history, "hook replay": _replay}
