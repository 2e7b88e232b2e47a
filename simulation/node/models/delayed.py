"""A reference model of delayed events, which must be published in order of time, then of id.

It is written from docs/reference/protocol.md. `apply` gets each committed operation as a *step*,
with its arguments and result, and raises Violation if the product differs from the model.

A delay is measured on the *steady clock*, which never jumps. An absolute time is on the wall clock,
which is `offset_ms` ahead of the steady clock.
"""

from typing import NamedTuple

import apsw

from pubsub.publishing import delayed
from pubsub.wall_clock import correction_at
from simulation.node.models import AppliedStep, expect, expect_timer


class Pending(NamedTuple):
    """A delayed event that is neither published nor cancelled."""

    payload: bytes
    time_ms: int
    is_absolute: bool  # its time is on the wall clock, and not on the steady clock


class DelayedModel:
    """Models the delayed events whose topics have a prefix, and ignores the others."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._pending: dict[int, Pending] = {}  # by id
        self._last_id = 0

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        if step.code or step.name not in ("publish_later", "delayed.cancel", "delayed.publish"):
            return
        offset_ms = correction_at(connection).offset_ms
        if step.name == "publish_later":
            self._add(step)
        elif step.name == "delayed.cancel":
            was_pending = self._pending.pop(step.args[0], None) is not None
            expect(f"whether delayed event {step.args[0]} was cancelled", step.result, was_pending)
        else:
            self._publish(step, offset_ms)
        due_ms = self._due_ms(offset_ms)
        rows, _ = delayed.page(connection, 0, 1 << 20)
        listed = {r.id: r.due_ms - offset_ms for r in rows if r.topic.startswith(self._prefix)}
        expect("the listed times of delayed events", listed, due_ms)
        expect_timer(connection, "delayed.publish", min(due_ms.values(), default=None))

    def _add(self, step: AppliedStep) -> None:
        if not step.args[0].startswith(self._prefix) or step.result <= self._last_id:
            return  # a repeated message id gets the id of the first request
        payload, delay_ms, at_ms = step.args[2], *step.args[6:8]
        time_ms = step.steady_ms + delay_ms if at_ms is None else at_ms
        self._pending[step.result] = Pending(payload, time_ms, at_ms is not None)
        self._last_id = step.result

    def _publish(self, step: AppliedStep, offset_ms: int) -> None:
        # The argument is the time up to which the leader wants events published.
        now_ms = min(step.args[0], step.steady_ms)
        in_order = sorted((ms, event_id) for event_id, ms in self._due_ms(offset_ms).items())
        due = [self._pending.pop(event_id).payload for ms, event_id in in_order if ms <= now_ms]
        found = [event.payload for event in step.events if event.topic.startswith(self._prefix)]
        expect("the delayed events that were published", found, due)

    def _due_ms(self, offset_ms: int) -> dict[int, int]:
        """Return each pending event's time on the steady clock."""
        return {
            event_id: each.time_ms - (offset_ms if each.is_absolute else 0)
            for event_id, each in self._pending.items()
        }
