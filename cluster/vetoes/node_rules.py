"""The veto rules of a node's file: the cluster learns of them, and their code is asked here.

Until the cluster has them this node takes no writes (`has_news`): a rule that stands in a file
counts from the first write on.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgpack
import trio

from cluster.errors import Malformed
from cluster.findings import Finding
from cluster.machine.operations import JUDGED
from cluster.vetoes.evaluation import Rules, Verdict
from cluster.vetoes.gate import OwnRules
from cluster.vetoes.proposed_changes import Item
from cluster.vetoes.rule_calls import Asker
from hooks.conditions.condition import ConditionFailed
from hooks.conditions.evaluation import Evaluation, Kind
from hooks.conditions.variables import Costly
from hooks.delivery import JSON_TYPE
from hooks.execution.attempt import Attempt, Failed, FailureKind, Outcome, Succeeded
from hooks.execution.runner import Runner
from hooks.ports import Unavailable
from hooks.vetoes import state as veto_state
from hooks.vetoes.config import KEYS, parse_veto
from hooks.vetoes.rule import ASKS
from pubsub import exact_json
from pubsub.rejection import Rejection

if TYPE_CHECKING:
    from cluster.node.node import Node

RULE_REQUEST_BYTES_MAX: Final = 32 << 10  # checked before parsing; above every valid rule
PAUSE_S: Final = 0.5
LATE_MS: Final = 1_000  # until the cluster says that the time of a request is over
UPGRADE_PAUSE_S: Final = 5.0
"""Until all members have this release, writes go on without the rules."""


class Vetoes(OwnRules):
    """`run` tells the cluster what is new; `look` after a reload."""

    def __init__(self, node: Node) -> None:
        self.evaluator = node.hooks.evaluator
        self._node = node
        self._asked = trio.Event()
        self._asker: Asker | None = None
        self._problem = ""  # why the cluster does not have these rules

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Until cancelled."""
        async with trio.open_nursery() as nursery:
            self._asker = Asker(
                self._node.hooks.runtime,
                lambda: self._node.machine,
                nursery,
                self._node.log,
                lambda topic: Subscribers(self._node, topic),
            )
            self.has_news = self._is_missing()
            task_status.started()
            while True:
                pause_s = await self._declare()
                self._look_at_gate()
                with trio.move_on_after(pause_s):
                    await self._asked.wait()
                self._asked = trio.Event()

    def look(self) -> None:
        """The file may say something else now."""
        self.has_news = self._is_missing()
        self._look_at_gate()
        self._asked.set()

    async def ask(self, rules: Rules, verdict: Verdict, *, transforms: bool = False) -> None:
        """See `OwnRules`."""
        assert self._asker is not None, "the client port opens later"
        await self._asker.ask(rules, verdict, transforms=transforms)

    async def judge(self, items: Sequence[Item], principal: str) -> None:
        """Ask all rules about what is no operation of the log; raises Vetoed."""
        assert self._node.server is not None, "only a node that belongs to a cluster is served"
        await self._node.server.gate.judge_deed(items, principal)

    def findings(self) -> Iterator[Finding]:
        """Rules whose code this node lacks, or that its file has otherwise."""
        if self._node.storage is None:
            return
        if self._problem:
            yield Finding("veto", "problem", f"this node's rules are not in force: {self._problem}")
        own = {veto.rule.name: veto for veto in self._node.hooks.runtime.config.vetoes}
        for shown in veto_state.listing(self._node.machine.connection):
            rule = shown.rule
            if rule.type not in ASKS and (rule.name not in own or own[rule.name].code is None):
                text = f"this node lacks the code of {rule.name}: here it has no answer"
                yield Finding(
                    "veto", "warning", text, "Put the rule into this node's file as well."
                )
            elif self._node.name in shown.differing:
                text = f"this node's file says something else of {rule.name} than is in force"
                yield Finding("veto", "warning", text, "Let all files say the same.")

    def _wanted(self) -> list[dict[str, Any]]:
        config = self._node.hooks.runtime.config
        return [veto.rule.as_map() for veto in config.vetoes] if config.enabled else []

    def _unknown(self) -> tuple[bool, bool]:
        """Whether the cluster lacks one of the rules, and whether it has something else of them."""
        known = veto_state.declared(self._node.machine.connection, self._node.name)
        wanted = self._wanted()
        return any(rule not in known for rule in wanted), len(known) != len(wanted)

    def _is_missing(self) -> bool:
        return self._unknown()[0]

    async def _declare(self) -> float:
        """Tell the cluster, if there is something to tell; returns when to look again."""
        if not any(self._unknown()):
            self.has_news = False
            return float("inf")
        node = self._node
        try:
            verdict = await node.client.submit("veto.declare", [node.name, self._wanted()])
        except Unavailable:
            return PAUSE_S
        if not isinstance(verdict, Rejection):
            self.has_news, self._problem = self._is_missing(), ""
            for name in verdict:
                node.log.warning("another veto rule of this name is in force", rule=name)
            return PAUSE_S if self.has_news else float("inf")
        if verdict.code in ("unknown_operation", "unknown_member"):
            pause_s = UPGRADE_PAUSE_S
        else:
            pause_s = float("inf")
        if self._problem != verdict.detail:
            node.log.error("veto rules refused", reason=verdict.detail)
        self.has_news, self._problem = False, verdict.detail
        return pause_s

    def _look_at_gate(self) -> None:
        if self._node.server is not None:
            self._node.server.gate.look()


class Subscribers(Runner):
    """Asks whoever answers the requests of a topic: an empty reply is a yes, any other a reason."""

    def __init__(self, node: Node, topic: str) -> None:
        self._node = node
        self._topic = topic

    async def execute(self, attempt: Attempt) -> Outcome:
        """Publish the event of the attempt as a request. That is never under veto itself."""
        node, timeout_ms = self._node, attempt.handler.timeout_ms
        body = exact_json.dumps(attempt.delivery.cloud_event(attempt.cluster_id)).encode()
        request = [self._topic, None, body, JSON_TYPE, None, None, timeout_ms]
        identity = await node.client.submit(JUDGED, [None, [], [], "emit", request])
        if isinstance(identity, Rejection):
            return Failed(FailureKind.ERROR, str(identity))
        assert node.server is not None, "its clients ask"
        principal = node.client.principal
        reply = await node.server.replies.wait(identity, principal, timeout_ms + LATE_MS)
        if not reply:
            return Failed(FailureKind.TIMEOUT, f"nobody answered {self._topic}")
        await node.client.propose("reply.forget", [identity], actor=principal)
        said = bytes(reply[0]).decode(errors="replace").strip()
        return Failed(FailureKind.ERROR, said, final=True) if said else Succeeded()


async def set_rule(node: Node, principal: str, table: dict[str, Any]) -> object:
    """`veto.set [rule]`, the keys of a `[[hooks.veto]]` table -> whether it is news."""
    if len(table) > len(KEYS):
        raise Malformed(f"a veto rule has at most {len(KEYS)} keys, got {len(table)}")
    if (size := len(msgpack.packb(table))) > RULE_REQUEST_BYTES_MAX:
        raise Malformed(f"the rule has {size:,} bytes; at most {RULE_REQUEST_BYTES_MAX:,}")
    declared, problems = parse_veto(table)
    if declared is None:
        raise Malformed("; ".join(map(str, problems)))
    if declared.code is not None:
        raise Malformed("code comes from the file of a node: a request can set a condition only")
    if declared.rule.schema is not None:
        check = Evaluation(Kind.SCHEMA_PROBLEM, declared.rule.schema)
        try:
            check.run(inline=True)
        except Costly:
            await node.hooks.evaluator.evaluate(check)
        if isinstance(check.result, ConditionFailed):
            raise Malformed(f"schema: cannot be compiled: {check.result.text}")
        if check.result is not None:
            raise Malformed(f"schema: {check.result}")
    return await node.client.deed(principal, "veto.define", [declared.rule.as_map()])
