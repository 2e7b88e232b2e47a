"""The command tree: a noun, then a verb.

Each module lists its own commands and is imported on first use.
"""

import sys
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

import typer

from cluster.cli import coercion
from cluster.cli.lazy_commands import LazyGroup
from cluster.cli.outcome import Exit, Failure, report
from cluster.cli.output import Output
from cluster.cli.quantities import with_units
from cluster.core.system.terminal import protect_streams


class _Commands(LazyGroup):
    """The top-level commands. With `--json`, usage errors are printed as JSON too."""

    lazy_commands: ClassVar = {
        "dev": ("dev", "Run a local three-node cluster for development."),
        "init": ("init", "Write the files of a production cluster."),
        "status": ("members", "Show the status of each node."),
        "kv": ("kv", "Read, write and watch keys."),
        "lease": ("leases", "Manage leases, which keep keys alive."),
        "lock": ("locks", "Run a command while holding a lock."),
        "elect": ("locks", "Campaign in an election, or observe it."),
        "locks": ("locks", "List locks, or the holders and waiters of one."),
        "pub": ("publish", "Publish an event, now or after a delay."),
        "sub": ("topics", "Print matching events as they arrive, until Ctrl-C."),
        "topic": ("topics", "List topics."),
        "request": ("replies", "Send requests and reply to them."),
        "delayed": ("delayed", "List and cancel delayed events."),
        "job": ("jobs", "Submit, inspect and run jobs."),
        "queue": ("jobs.queues", "Manage job queues."),
        "workflow": ("jobs.workflows", "Start, inspect and signal workflow runs."),
        "schedule": ("schedules", "Manage schedules, which fire once per cluster."),
        "outbox": ("outbox", "Relay effects from SQL transactions."),
        "hook": ("hooks", "Inspect and control event handlers."),
        "template": ("templates", "Render files from keys and members."),
        "webhook": ("webhooks", "Manage outgoing webhooks."),
        "veto": ("vetoes", "Manage veto rules, which can reject writes."),
        "group": ("groups", "Manage consumer groups."),
        "dlq": ("dead_letters", "Inspect, redrive and purge dead letters."),
        "event": ("event_store", "Query, export, import and replay the event log."),
        "retention": ("retention", "Manage retention of the event log."),
        "backup": ("backup", "Create, verify and restore backups."),
        "import": ("import_etcd", "Copy the keys and leases of a running etcd."),
        "usage": ("space", "Show what takes the disk space."),
        "defrag": ("space", "Return free space to the file system."),
        "erase": ("erasure", "Erase past values from all nodes."),
        "node": ("node", "Start, verify or recover a node."),
        "gateway": ("gateway", "Serve the HTTP API and the dashboard."),
        "config": ("configuration", "Validate configuration files."),
        "member": ("members", "Manage cluster membership."),
        "leader": ("members", "Transfer leadership."),
        "upgrade": ("upgrade", "Show and confirm an upgrade's data format."),
        "token": ("tokens", "Manage access tokens and certificate permissions."),
        "role": ("tokens", "Manage roles, which are named sets of grants."),
        "certs": ("certs", "Create, renew and revoke TLS certificates."),
        "doctor": ("doctor", "Diagnose problems with the installation and the cluster."),
        "docs": ("docs", "Print a runbook or another page of the manual."),
        "support-bundle": ("support_bundle", "Collect diagnostics of all nodes, without secrets."),
        "bench": ("bench", "Measure throughput and latency."),
    }

    def main(self, args: Sequence[str] | None = None, *rest: Any, **extra: Any) -> Any:
        """Run one command and exit."""
        protect_streams()
        words = [*with_units(sys.argv[1:] if args is None else args)]
        options = words[: words.index("--")] if "--" in words else words
        if "--json" not in options:
            return super().main(words, *rest, **extra)
        try:
            exit_code = super().main(words, *rest, **{**extra, "standalone_mode": False})
        except Exception as error:
            format_message = getattr(error, "format_message", None)  # only parser errors have it
            if format_message is None:
                raise
            report(Failure(format_message(), code=Exit.USAGE), Output(as_json=True))
            exit_code = int(Exit.USAGE)
        sys.exit(exit_code)


coercion.install()
app = typer.Typer(
    name="cluster",
    cls=_Commands,
    help="Tremula: a replicated key-value store and event log with hooks, jobs and schedules.",
    no_args_is_help=True,
    rich_markup_mode=None,  # "[hooks]" in a help text is not markup
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Exit codes: 0 success, 1 failed (nothing changed), 2 usage error, 3 outcome unknown, "
    "4 cluster unavailable.",
)


def _version(is_requested: bool) -> None:
    if is_requested:
        from cluster.cli.version import version_line

        typer.echo(version_line())
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    pass
