"""Take a node to the role of a voter, for `cluster member add --promote` and `member replace`.

The steps are: remove the old member (only for `replace`), add the node as a learner, wait until it
has caught up, and promote it. The next step always follows from the cluster's membership, so an
interrupted command continues when it is run again.
"""

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import trio

from cluster.cli.console.outcome import Exit, Failure, failure_of
from cluster.cli.console.output import Output
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import MembershipData

POLL_INTERVAL_S: Final = 0.1
_TEMPORARY: Final = (
    "member_unreachable", "member_lags", "membership_change_pending", "members_changed",
)  # fmt: skip


class _Wait(NamedTuple):
    """What the command waits for. Only time without progress counts toward its limit."""

    text: str
    is_progress: bool = False


@dataclass(kw_only=True)
class Joining:
    """One run of either command. `steps` lists the requests that succeeded."""

    client: TrioClient
    out: Output
    name: str
    address: str | None
    replaces: bool
    break_glass: str | None
    steps: list[str] = field(default_factory=list)
    _has_waited: bool = False

    async def run(self, wait_s: float) -> None:
        """Return once the node is a voter. Raises Failure after `wait_s` without progress."""
        deadline = trio.current_time() + wait_s
        with self.out.progress(self.name) as show:
            while (wait := await self._try_step()) is not None:
                self._has_waited = True
                show(wait.text)
                if wait.is_progress:
                    deadline = trio.current_time() + wait_s
                elif trio.current_time() > deadline:
                    raise Failure(
                        f"gave up on {self.name}: {wait.text}",
                        hint="Check the node's log, and that its cluster.peers or cluster.join"
                        " names another member. Run the same command again to continue.",
                        code=Exit.UNKNOWN_OUTCOME if self.steps else Exit.DEFINITE_ERROR,
                        happened=bool(self.steps),
                    )
                await trio.sleep(POLL_INTERVAL_S)

    async def _try_step(self) -> _Wait | None:
        """Take a step, and turn an error that may pass, such as an election, into a wait."""
        try:
            return await self._step(await self.client.request("member.health"))
        except TremulaError as error:
            failure = failure_of(error)
            is_outage = failure is not None and failure.code != Exit.DEFINITE_ERROR
            if error.code in _TEMPORARY or (is_outage and self._has_waited):
                return _Wait(error.message(), is_progress=error.code == "member_lags")
            raise

    async def _step(self, health: dict[str, Any]) -> _Wait | None:
        """Take the next step. Return what to wait for, or None once the node is a voter."""
        name, members = self.name, {each["name"]: each for each in health["members"]}
        # `waiting` names the nodes that have contacted the leader, to be added or to replace a
        # member.
        member, has_new_node = members.get(name), name in health["waiting"]
        if member is None and self.replaces and not has_new_node:
            return _Wait("it is not a member, and no node of this name has contacted the leader")
        if member is None:
            arguments: list[object] = [self.address or "", self.break_glass]
            return await self._change("member.add", arguments, f"{name} is a learner")
        if member["state"] != "unreachable":
            return await self._promote(member, has_new_node)
        if self.replaces and has_new_node:
            self.address = self.address or member["address"]
            return await self._change("member.remove", [[*members]], f"the old {name} is removed")
        if not self.replaces and (has_new_node or member["role"] == "voter"):
            raise Failure(
                f"{name} is already a member, and does not respond",
                hint=f"If it lost its data, run: cluster member replace {name}",
                error_code="member_exists",
            )
        if member["role"] == "voter":
            return _Wait("waiting for it to start with an empty data directory, and make contact")
        return _Wait("waiting for the learner to respond")

    async def _promote(self, member: dict[str, Any], has_new_node: bool) -> _Wait | None:
        """Take the step for a member that responds."""
        if member["role"] == "voter":
            if self.steps or (not has_new_node and await self._has_joined(member)):
                return None
            raise Failure(
                f"{self.name} is a voter and responds at {member['address']}; nothing was changed",
                hint="To replace it, stop it, and start it with an empty data directory.",
                error_code="member_exists",
            )
        if member["state"] == "snapshot":
            percent = member["snapshot_percent"]
            text = "preparing a snapshot" if percent is None else f"snapshot {percent} % sent"
            return _Wait(text, is_progress=True)
        if member["state"] != "healthy":
            return _Wait(f"{member['lag_entries']} entries behind", is_progress=True)
        await self.client.request("member.promote", [self.name])
        self.steps.append("member.promote")
        return None

    async def _has_joined(self, voter: dict[str, Any]) -> bool:
        """Return whether an earlier run has finished, as opposed to the wrong node being named."""
        if self.address not in (None, voter["address"]):
            return False
        if not self.replaces:
            return True
        topic = "hooks.cluster.membership_changed"
        page = await self.client.query_events(pattern=topic, limit=1, descending=True)
        if not page.events:
            return False
        data = page.events[0].data
        change = data[MembershipData.AFFECTED_NODE], data[MembershipData.CHANGE_TYPE]
        return change == (self.name, "promoted")

    async def _change(self, request: str, arguments: list[object], sentence: str) -> _Wait:
        await self.client.request(request, [self.name, *arguments])
        self.steps.append(request)
        if not self.out.as_json:
            self.out.line(sentence)
        return _Wait(sentence, is_progress=True)
