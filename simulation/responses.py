"""Every request to a node's Raft core gets exactly one response, unless its process dies.

A client's timeout and retry would hide a lost response, so requests are tracked inside the node.
"""

from collections.abc import Callable
from dataclasses import dataclass

from cluster.core.raft.core import Core
from cluster.core.raft.membership import Change
from cluster.core.raft.proposals import Done, Forwarded
from simulation.invariants import Invariants
from simulation.violation import Violation


@dataclass(eq=False, slots=True)
class _Request:
    what: str
    is_alive: Callable[[], bool]  # whether the process that received it still runs
    is_required: bool = False


class Responses:
    """The open requests of all nodes."""

    def __init__(self, invariants: Invariants) -> None:
        self._invariants = invariants
        self._open: dict[_Request, None] = {}

    def require_all(self) -> None:
        """Require a response to each request that is open now."""
        for request in self._open:
            request.is_required = True

    def missing(self) -> list[str]:
        """Describe the requests whose required response has not come yet."""
        return [each.what for each in self._open if each.is_required and each.is_alive()]

    def track(self, what: str, is_alive: Callable[[], bool], done: Done) -> Done:
        """Open a request, and return the callback for its response."""
        request = _Request(what, is_alive)
        self._open[request] = None

        def respond(result: object) -> None:
            if request not in self._open:
                raise Violation(f"{what} got two responses")
            del self._open[request]
            done(result)

        return respond

    def watch(self, core: Core, is_alive: Callable[[], bool]) -> None:
        """Track the writes, reads, membership changes and transfers of a new process."""
        add = core.proposals.add
        read = core.read
        change_members = core.change_members
        transfer_leadership = core.transfer_leadership

        def track(what: str, done: Done) -> Done:
            return self.track(f"{what} at {core.name}", is_alive, done)

        def watched_add(payload: bytes, done: Done | None, origin: Forwarded | None = None) -> None:
            add(payload, None if done is None else track("a write", done), origin)

        def watched_read(done: Done) -> None:
            read(track("a read", done))

        def watched_change(change: Change, name: str, uid: str, address: str, done: Done) -> None:
            change_members(change, name, uid, address, track("a membership change", done))

        def watched_transfer(now: float, target: str | None, done: Done) -> None:
            term = core.term

            def check(error: object) -> None:
                if error is None and target != core.name:
                    self._invariants.check_transfer(core.name, term, target)
                done(error)

            transfer_leadership(now, target, track("a transfer", check))

        core.proposals.add = watched_add  # type: ignore[method-assign]
        core.read = watched_read  # type: ignore[method-assign]
        core.change_members = watched_change  # type: ignore[method-assign]
        core.transfer_leadership = watched_transfer  # type: ignore[method-assign]
