"""A model of daily write quotas, written from docs/reference/credentials.md.

`apply` gets each committed operation as a *step*, with its arguments and result, and raises
Violation if the product differs from the model. The model does not compute the exact charge of a
write. It keeps a lower and an upper bound (`_least`, `_most`) for the day's usage, and the stored
usage must lie between them.
"""

from typing import Final

import apsw

from simulation.node.models import AppliedStep
from simulation.violation import Violation

NAME: Final = "metered"
PRINCIPAL: Final = f"token:{NAME}"
DAY_MS: Final = 86_400_000
OVERHEAD_BYTES: Final = 128
NAMES_BYTES_MAX: Final = 100
"""What a write of this workload may be charged for its key or topic, and its options."""


class QuotaModel:
    """Bounds what one token has used from the payloads that were accepted."""

    def __init__(self) -> None:
        self._quota = self._day = self._least = self._most = 0
        self.published = 0  # the events that were charged
        self._message_ids: set[str] = set()

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        if step.wall_ms // DAY_MS != self._day:
            self._day, self._least, self._most = step.wall_ms // DAY_MS, 0, 0
        if step.name in ("access.create", "access.change") and step.args[0] == NAME:
            # The last argument is the quota.
            self._quota = self._quota if step.code else step.args[-1]
        for each in (step, *step.nested) if step.name == "schedule.fire" else (step,):
            if each.actor == PRINCIPAL:
                self._check_write(each)
        used = connection.execute(
            "SELECT total(used_bytes) FROM access_quotas WHERE day = ?", (self._day,)
        ).get
        if not self._least <= used <= self._most:
            raise Violation(f"{used} bytes are charged, expected {self._least} to {self._most}")

    def _check_write(self, step: AppliedStep) -> None:
        sizes = self._payload_sizes(step)
        least = sum(sizes) + OVERHEAD_BYTES * len(sizes)
        most = least + NAMES_BYTES_MAX * len(sizes)
        if step.code == "quota_exceeded" and (not sizes or self._most + most <= self._quota):
            raise Violation(f"{step.name} was refused although it fits the quota")
        if step.code is None and sizes:
            self._least, self._most = self._least + least, self._most + most
            self.published += step.name == "publish"
            if self._least > self._quota:
                raise Violation(f"{step.name} was accepted beyond the quota")

    def _payload_sizes(self, step: AppliedStep) -> list[int]:
        """Return the size of each new payload. A repeated message id adds none."""
        # A put is `[key, value, ...]`, and an item of a batch has its operation's name before that.
        # A publish is `[topic, key, payload, content type, headers, options]`.
        if step.name == "put":
            return [len(step.args[1])]
        if step.name == "batch":
            return [len(item[2]) for item in step.args[0] if item[0] == "put"]
        if step.name == "schedule.define":
            return [NAMES_BYTES_MAX // 2]
        if step.name != "publish":
            return []
        message_id = (step.args[5] or {}).get("message_id") if len(step.args) > 5 else None
        if message_id in self._message_ids and not step.events:
            return []
        if message_id is not None and step.code is None:
            self._message_ids.add(message_id)
        return [len(step.args[2])]
