"""Idempotency keys and message ids suppress repetitions for their window, and are then deleted.

This is the reference model of both. `apply` gets each committed operation as a *step*, with its
arguments and result, and raises Violation if the product differs from the model.

The window of a key is on the *steady clock*, which follows real time. That of a message id is on
the *elapsed clock*, which runs only while there is a leader. `expect_timer` checks that the leader
will propose the deletion in time.
"""

from typing import Any, Final

import apsw

from simulation.node.models import AppliedStep, expect, expect_timer
from simulation.violation import Violation

KEY_WINDOW_MS: Final = 600
ID_WINDOW_MS: Final = 500
SHORT_WINDOWS: Final = {
    "limits.client.idempotency_window_ms": KEY_WINDOW_MS,
    "pubsub.publishing.message_ids:MESSAGE_ID_WINDOW_MS": ID_WINDOW_MS,
}
"""The limits of a run with this model. The default windows are longer than any run."""
KEY_DELETED_MS: Final = 1_000  # a key must be deleted this soon after its window
# The key of an event of these topics is its idempotency key or its message id.
KEY_TOPIC: Final = "repeated.key"
ID_TOPIC: Final = "repeated.id"


class DeduplicationModel:
    """Models a run in which only the events of the two topics are deduplicated."""

    def __init__(self) -> None:
        self._keys: dict[str, int] = {}  # the end of each window, on the steady clock
        self._ids: dict[str, tuple[int, int]] = {}  # each id's window end, and its revision

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        if step.code is not None:
            return
        match step.name, step.args:
            case "publish", [topic, key, *_] if topic == KEY_TOPIC:
                if key in self._keys:  # a suppressed repetition is not a step
                    raise Violation(f"the idempotency key {key} was applied twice in its window")
                self._check_stored_keys(connection)  # this key is stored only after the step
                self._keys[key] = step.steady_ms + KEY_WINDOW_MS
            case "idempotency.expire", [up_to_ms]:
                now_ms = min(up_to_ms, step.steady_ms)
                self._keys = {key: end_ms for key, end_ms in self._keys.items() if end_ms > now_ms}
                self._check_stored_keys(connection)
            case "publish", [topic, message_id, *_] if topic == ID_TOPIC:
                self._publish_with_id(step, message_id)
                expect_timer(connection, "message.forget", _id_deletion_ms(connection))
            case "message.forget", [up_to_ms]:
                due_ms = _id_deletion_ms(connection)
                if due_ms is not None and due_ms <= min(up_to_ms, step.elapsed_ms):
                    raise Violation("a message id is still stored after two windows")

    def _publish_with_id(self, step: AppliedStep, message_id: str) -> None:
        end_ms, revision = self._ids.get(message_id, (0, 0))
        is_new = end_ms <= step.elapsed_ms
        expect(f"new events with the message id {message_id}", len(step.events), int(is_new))
        if is_new:
            revision = step.events[0].revision
            self._ids[message_id] = step.elapsed_ms + ID_WINDOW_MS, revision
        expect(f"the result for the message id {message_id}", step.result, revision)

    def _check_stored_keys(self, connection: apsw.Connection) -> None:
        query = "SELECT expires_ms, size_bytes FROM idempotency_keys"
        rows: list[Any] = connection.execute(query).fetchall()
        ends_ms = sorted(self._keys.values())
        expect("the stored idempotency keys", sorted(end_ms for end_ms, _ in rows), ends_ms)
        used = connection.execute("SELECT size_bytes FROM idempotency_usage WHERE caller = x''").get
        expect("the space of idempotency keys", used or 0, sum(size for _, size in rows))
        if ends_ms:
            expect_timer(connection, "idempotency.expire", ends_ms[0] + KEY_DELETED_MS)


def _id_deletion_ms(connection: apsw.Connection) -> int | None:
    """Return when the oldest stored message id must be deleted."""
    oldest_ms = connection.execute("SELECT min(elapsed_ms) FROM message_ids").get
    return None if oldest_ms is None else int(oldest_ms) + 2 * ID_WINDOW_MS
