"""Report the schedules that a new veto rule covers but has not checked.

A schedule fires during apply, where no rule can run, so rules see its effects when it is added.
"""

from collections.abc import Sequence
from typing import Final

import trio

from cluster.core.node.replica import Replica
from cluster.core.system.logs import NodeLog
from cluster.features.vetoes.proposed_changes import RequestNotApplied, effects_of
from hooks.schedules import state as schedule_state
from hooks.vetoes.rule import Rule, Scope

PAGE_SCHEDULES: Final = 100
SHOWN_SCHEDULES: Final = 20


async def report_unchecked_schedules(replica: Replica, rules: Sequence[Rule], log: NodeLog) -> None:
    """Log one warning for each rule that covers an effect of an existing schedule."""
    scopes = {rule.name: Scope(rule) for rule in rules}
    covered: dict[str, list[str]] = {}
    after = ""
    while scopes and (
        page := schedule_state.page(replica.machine.connection, after, PAGE_SCHEDULES)
    ):
        for schedule in page:
            try:
                items = list(effects_of(schedule.definition["effects"], replica.machine))
            except RequestNotApplied, TypeError, ValueError, LookupError:
                continue  # Such effects are rejected when they fire.
            for name, scope in scopes.items():
                if any(scope.covers(item.operation, item.about) for item in items):
                    covered.setdefault(name, []).append(schedule.name)
        if after:  # One page is too little work to yield for.
            await trio.lowlevel.checkpoint()
        after = page[-1].name
    for name, schedules in covered.items():
        log.warning(
            "a new veto rule does not apply to existing schedules: add them again to check them",
            rule=name,
            count=len(schedules),
            schedules=", ".join(schedules[:SHOWN_SCHEDULES]),
        )
