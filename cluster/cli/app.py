"""The tree of commands: one noun, one verb. Each module of this package registers its own, and is
imported when it is asked for."""

import sys
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

import typer

from cluster.cli import coercion
from cluster.cli.lazy_commands import Group
from cluster.cli.outcome import Exit, Failure, report
from cluster.cli.output import Output
from cluster.cli.quantities import with_units
from cluster.terminal import protect_streams
from cluster.version import VERSION


class _Commands(Group):
    """The commands; what is wrong with their arguments is said in JSON where that is asked for."""

    late: ClassVar = {
        "dev": ("dev", "Run three nodes on this machine until Ctrl-C."),
        "status": ("members", "What each node says of itself."),
        "kv": ("kv", "Keys and values."),
        "pub": ("publish", "Append an event to the log, now or later."),
        "sub": ("topics", "Follow the events that match, each exactly once, until Ctrl-C."),
        "topic": ("topics", "The topics that were published to."),
        "request": ("replies", "Events that somebody answers."),
        "delayed": ("delayed", "Events that wait for their time."),
        "job": ("jobs", "Jobs: work that waits in queues for workers."),
        "queue": ("queues", "Queues of jobs."),
        "schedule": ("schedules", "What happens at a time, once for the whole cluster."),
        "hook": ("hooks", "Handlers of events."),
        "webhook": ("webhooks", "Receivers outside that are told of events."),
        "veto": ("vetoes", "Rules that may refuse what is written."),
        "group": ("groups", "Consumer groups: clients that share events."),
        "dlq": ("dead_letters", "Dead letters: events and jobs that were given up."),
        "event": ("event_store", "The log of everything that happened."),
        "retention": ("retention", "What the log keeps, and what it gives up."),
        "node": ("node", "Run a node."),
        "gateway": ("gateway", "Serve the HTTP API before the cluster, until Ctrl-C."),
        "config": ("configuration", "The configuration of a node."),
        "member": ("members", "Members of the cluster."),
        "leader": ("members", "Leadership."),
        "token": ("tokens", "Tokens, and what certificates may do."),
        "role": ("tokens", "Roles: grants under one name."),
        "certs": ("certs", "Certificates for nodes and clients."),
        "doctor": ("doctor", "Check this installation, the nodes, and that they agree."),
        "bench": ("bench", "Measure throughput and latency."),
    }

    def main(self, args: Sequence[str] | None = None, *rest: Any, **extra: Any) -> Any:
        """Run one and leave."""
        protect_streams()
        given = [*with_units(sys.argv[1:] if args is None else args)]
        own = given[: given.index("--")] if "--" in given else given
        if "--json" not in own:
            return super().main(given, *rest, **extra)
        try:
            left = super().main(given, *rest, **{**extra, "standalone_mode": False})
        except Exception as error:
            told = getattr(error, "format_message", None)  # of what the parser refuses
            if told is None:
                raise
            report(Failure(told(), code=Exit.USAGE), Output(as_json=True))
            left = int(Exit.USAGE)
        sys.exit(left)


coercion.install()
app = typer.Typer(
    name="cluster",
    cls=_Commands,
    help="Tremula: a replicated key-value store and event log whose changes move hooks.",
    no_args_is_help=True,
    rich_markup_mode=None,  # [hooks] in a text is no markup
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Exit codes: 0 done, 1 did not happen, 2 wrong usage, 3 may have happened, "
    "4 the cluster cannot serve now.",
)


def _version(asked: bool) -> None:
    if asked:
        typer.echo(f"tremula {VERSION}")
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    pass
