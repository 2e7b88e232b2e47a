"""A model of the leases of queues and competing groups: who may settle a delivery, and until when.

The models in jobs.py and competing.py pass it each committed operation (a *step*). A fetch leases
jobs or events to a *member* under a new fencing token. A lease ends when the member reports the
outcome (*settles* it), at its deadline, or with the member's session. All times are on the *elapsed
clock*, which runs only while there is a leader.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

import apsw

from simulation.node.models import AppliedStep, expect, expect_timer
from simulation.violation import Violation


@dataclass(slots=True)
class JobLease:
    """One delivery. Its deadline is on the elapsed clock."""

    group: str
    member: str
    token: int
    deadline_ms: int
    is_returned: bool = False  # its member left in good order, so the attempt does not count

    def extend(self, step: AppliedStep, lease_ms: int) -> None:
        """Move the deadline to `lease_ms` from now, unless it is already later."""
        self.deadline_ms = max(self.deadline_ms, step.elapsed_ms + lease_ms)


def backoff_ms(pauses_ms: Sequence[int], attempt: int) -> int:
    """Return the pause after a failed attempt; the last pause is repeated."""
    return [0, *pauses_ms[:attempt]][-1]


class JobLeases(dict[int, JobLease]):
    """The leases of one model, by job id or revision."""

    def __init__(self) -> None:
        super().__init__()
        self._sessions: dict[str, int] = {}  # deadline by member
        self._ttls: dict[str, int] = {}
        self._tokens: dict[str, int] = {}  # the newest by group

    def grant(self, step: AppliedStep, lease_ms: int) -> None:
        """Record what a `group.fetch` delivered."""
        (group, member, *_), (token, deadline_ms, delivered) = step.args, step.result
        if not delivered:
            return
        if self._sessions.get(member, 0) <= step.elapsed_ms:
            raise Violation(f"{member} got a lease after the end of its session")
        if token <= self._tokens.get(group, 0):
            raise Violation(f"{group} leased under the old token {token}")
        expect(f"the length of a lease in {group}", deadline_ms - step.elapsed_ms, lease_ms)
        self._tokens[group] = token
        self.update({key: JobLease(group, member, token, deadline_ms) for key, _ in delivered})

    def is_valid(self, key: int, group: str, member: str, token: int, elapsed_ms: int) -> bool:
        """Whether this member may still settle this delivery."""
        lease = self.get(key)
        return (
            lease is not None
            and (lease.group, lease.member, lease.token) == (group, member, token)
            and lease.deadline_ms > elapsed_ms
        )

    def has_ended(self, key: int, group: str, token: int) -> bool:
        """Whether this delivery was made, and has been settled or taken back."""
        is_held = key in self and self[key].token == token
        return token <= self._tokens.get(group, 0) and not is_held

    def forget_group(self, group: str) -> None:
        """Drop the leases and the tokens of a group that was removed."""
        self._tokens.pop(group, None)
        for key in [key for key, lease in self.items() if lease.group == group]:
            del self[key]

    def follow_sessions(self, step: AppliedStep) -> None:
        """End the leases of a member that leaves, joins again, or lets its session expire."""
        if step.code is not None:
            return
        now_ms = step.elapsed_ms
        if step.name in ("group.keepalive", "group.extend"):  # they return the new deadline
            self._sessions[step.args[0]] = step.result
        elif step.name == "group.renew":  # takes members, and returns those not renewed
            for member in step.args[0]:
                if member not in step.result:
                    self._sessions[member] = now_ms + self._ttls.get(member, 0)
        elif step.name == "group.join":
            group, member, self._ttls[member] = step.args[:3]
            is_expired = self._sessions.get(member, 0) <= now_ms
            self._end(member, None if is_expired else group, now_ms)
            self._sessions[member] = step.result
        elif step.name == "group.leave":
            member, group, *_ = *step.args, None
            self._end(member, group, now_ms, is_returned=True)
        elif step.name == "group.expire":  # takes the time up to which sessions expire
            for member, deadline_ms in self._sessions.items():
                if deadline_ms <= min(step.args[0], now_ms):
                    self._end(member, None, now_ms)

    def expired(self, step: AppliedStep, leased: Collection[int]) -> Iterator[tuple[int, JobLease]]:
        """Remove and yield the leases that the product no longer lists in `leased`. It may clear
        one at any time after its deadline, and `lease.expire` must."""
        for key, lease in list(self.items()):
            if key not in leased:
                if lease.deadline_ms > step.elapsed_ms:
                    raise Violation(f"the lease of {key} ended early, by {step.name}")
                yield key, self.pop(key)
            elif step.name == "lease.expire" and lease.deadline_ms <= min(
                step.args[0], step.elapsed_ms
            ):
                raise Violation(f"the lease of {key} outlived its deadline")

    def check_timer(self, connection: apsw.Connection) -> None:
        """Check that the leader will notice the next deadline."""
        deadlines = (lease.deadline_ms for lease in self.values())
        expect_timer(connection, "lease.expire", min(deadlines, default=None))

    def _end(
        self, member: str, group: str | None, now_ms: int, *, is_returned: bool = False
    ) -> None:
        for lease in self.values():
            if lease.member == member and group in (None, lease.group):
                lease.deadline_ms, lease.is_returned = now_ms, is_returned
