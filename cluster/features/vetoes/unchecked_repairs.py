"""Report moved jobs and edited dead letters that a veto rule covers.

These requests are exempt, so that a broken rule cannot prevent a repair.
"""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from hooks.vetoes.rule import Operation, Scope
from hooks.vetoes.state import ActiveRules
from pubsub.group_state import dead_letter_copies, group_tables
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import NAME_BYTES_MAX
from tremula.values.arguments import is_count

REPAIRS: Final = frozenset(("job.move", "dlq.edit"))


def report_unchecked_repair(
    apply: ApplyContext, active: ActiveRules, name: str, args: list[Any]
) -> None:
    """Warn of the rules that would have checked the same payload in a submit or a publish."""
    destination = _destination(apply, name, args)
    if destination is None:
        return
    operation, about = destination
    rules = [rule.name for rule in active.rules if Scope(rule).covers(operation, about)]
    if rules:
        apply.warn(
            "veto rules do not check moved jobs and edited dead letters: check their payloads",
            request=name,
            about=about[:NAME_BYTES_MAX],
            rules=", ".join(rules),
            actor=apply.actor,
        )


def _destination(apply: ApplyContext, name: str, args: list[Any]) -> tuple[Operation, str] | None:
    """Return the operation with its queue or topic. The arguments are not validated yet."""
    match name, args:
        case "job.move", [_, _, str(queue)]:
            return Operation.JOB, queue
        case "dlq.edit", [str(group), *_] if group.startswith(QUEUE_PREFIX):
            return Operation.JOB, group.removeprefix(QUEUE_PREFIX)
        case "dlq.edit", [group, revision, *_] if is_count(revision):
            row = group_tables.load_group(apply.connection, group)
            if row is None:
                return None
            copy = dead_letter_copies.find(apply.connection, row.id, revision, apply.event_at)
            return None if copy is None else (Operation.PUBLISH, copy.event.topic)
    return None
