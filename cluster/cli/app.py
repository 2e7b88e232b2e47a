"""The command tree: a noun, then a verb.

Each module lists its own commands and is imported on first use.
"""

import sys
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

import typer

from cluster.cli.console.outcome import Exit, Failure, report
from cluster.cli.console.output import Output
from cluster.cli.framework import coercion
from cluster.cli.framework.lazy_commands import LazyGroup
from cluster.core.system.terminal import protect_streams


class _Commands(LazyGroup):
    """The top-level commands. With `--json`, usage errors are printed as JSON too."""

    lazy_commands: ClassVar = {
        "dev": ("dev.command", "Run a local three-node cluster for development."),
        "init": ("deployment.init", "Write the files of a production cluster."),
        "status": ("members.commands", "Show the status of each node."),
        "kv": ("keys.kv", "Read, write and watch keys."),
        "lease": ("leases", "Manage leases, which keep keys alive."),
        "lock": ("leases.locks", "Run a command while holding a lock."),
        "elect": ("leases.locks", "Campaign in an election, or observe it."),
        "locks": ("leases.locks", "List locks, or the holders and waiters of one."),
        "pub": ("events.publish", "Publish an event, now or after a delay."),
        "sub": ("events.topics", "Print matching events as they arrive, until Ctrl-C."),
        "topic": ("events.topics", "List topics."),
        "request": ("events.replies", "Send requests and reply to them."),
        "delayed": ("events.delayed", "List and cancel delayed events."),
        "job": ("jobs", "Submit, inspect and run jobs."),
        "queue": ("jobs.queues", "Manage job queues."),
        "workflow": ("jobs.workflows", "Start, inspect and signal workflow runs."),
        "schedule": ("schedules", "Manage schedules, which fire once per cluster."),
        "outbox": ("integrations.outbox", "Relay effects from SQL transactions."),
        "hook": ("hooks", "Inspect and control event handlers."),
        "template": ("templates.commands", "Render files from keys and members."),
        "webhook": ("integrations.webhooks", "Manage outgoing webhooks."),
        "veto": ("security.vetoes", "Manage veto rules, which can reject writes."),
        "group": ("groups.commands", "Manage consumer groups."),
        "dlq": ("groups.dead_letters", "Inspect, redrive and purge dead letters."),
        "event": ("events.event_store", "Query, export, import and replay the event log."),
        "retention": ("events.retention", "Manage retention of the event log."),
        "backup": ("backup", "Create, verify and restore backups."),
        "import": ("import_export.import_etcd", "Copy the keys and leases of a running etcd."),
        "usage": ("maintenance.space", "Show what takes the disk space."),
        "defrag": ("maintenance.space", "Return free space to the file system."),
        "erase": ("maintenance.erasure", "Erase past values from all nodes."),
        "node": ("nodes.commands", "Start, verify or recover a node."),
        "gateway": ("nodes.gateway", "Serve the HTTP API and the dashboard."),
        "config": ("nodes.configuration", "Validate configuration files."),
        "member": ("members.commands", "Manage cluster membership."),
        "leader": ("members.commands", "Transfer leadership."),
        "upgrade": ("members.upgrade", "Show and confirm an upgrade's data format."),
        "token": ("security.tokens", "Manage access tokens and certificate permissions."),
        "role": ("security.tokens", "Manage roles, which are named sets of grants."),
        "certs": ("security.certs", "Create, renew and revoke TLS certificates."),
        "doctor": (
            "maintenance.doctor",
            "Diagnose problems with the installation and the cluster.",
        ),
        "docs": ("maintenance.docs", "Print a runbook or another page of the manual."),
        "support-bundle": (
            "maintenance.support_bundle",
            "Collect diagnostics of all nodes, without secrets.",
        ),
        "bench": ("maintenance.bench", "Measure throughput and latency."),
    }

    def main(self, args: Sequence[str] | None = None, *rest: Any, **extra: Any) -> Any:
        """Run one command and exit."""
        protect_streams()
        words = list(sys.argv[1:] if args is None else args)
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
