"""Evaluate veto rules for requests on their way from the client port to the log.

A *veto rule* can refuse a write. The gate splits a request into *items*, one for each write, and
evaluates the rules for them (evaluation.py). The request is proposed with the result, its
*verdict*, which names the version of the rules and the revisions of the keys that they read
(verdict_packing.py). If a rule rejects it, the rejection is proposed in its place. If a rule or a
key has changed in the meantime (operations.py), the rules are evaluated again in another *round*.
If the request is a retry of one that was applied, the client gets the first result.

Most requests are evaluated immediately. One that outlasts the time slice, or needs the worker
process or a rule's code, is *delayed*: it continues in its own task. A *series* (`EACH`) is several
requests of one client in one operation. If one is refused, the result `SPLIT` makes the client port
submit them singly.

Without rules, the server bypasses the gate (`is_on`).

The path of a request is `submit`, `_evaluate`, `_propose` and `_on_result`, which responds or
starts the next round. A delayed request passes through `_delay` and `_finish` before `_propose`.
"""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import msgpack
import trio

from cluster.core.access.rules import Grants
from cluster.core.machine.operations import EACH, is_text
from cluster.core.server.extensions import WriteGate
from cluster.core.server.node import ServedNode
from cluster.core.server.write_queue import outside_window
from cluster.features.etcd import vetoes as etcd_vetoes
from cluster.features.vetoes.evaluation import Rules, Steps, VetoVerdict
from cluster.features.vetoes.increments import MustSplit
from cluster.features.vetoes.key_states import KeyStates
from cluster.features.vetoes.operations import (
    OPERATIONS,
    REFUSE,
    WITH_EFFECTS,
    RuleCache,
    lease_digest,
    may_apply,
)
from cluster.features.vetoes.ordering import OrderTicket, WriteOrder
from cluster.features.vetoes.permissions import SHOWS_STORED_DATA, redact_veto
from cluster.features.vetoes.proposed_changes import (
    KEY_OPERATIONS,
    ProposedItem,
    RequestNotApplied,
    items_of,
)
from cluster.features.vetoes.verdict_packing import NO_VERSION, ClientRequest, with_verdict, wrap
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from hooks.conditions.evaluator import Evaluator, TimeSlice
from hooks.limits import (
    VETO_PENDING_MAX,
    VETO_ROUNDS_MAX,
    VETO_SLOT_BYTES,
    VETO_SLOTS,
)
from hooks.vetoes.rule import NO_REASON, Operation
from hooks.vetoes.state import ActiveRules, Objection
from tremula.errors import (
    VETO_REEVALUATE_CODES,
    VETOED,
    LimitExceeded,
    Malformed,
    Overloaded,
    TremulaError,
    Vetoed,
    unwrap_single,
)
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.keys import SERIES_CALLS_MAX
from tremula.runtime.tasks.callback_result import Done, await_callback
from tremula.values.rejection import Rejection

VETO_EVALUATION_MS_MAX: Final = 30_000  # for all conditions and schemas of one request
VETO_DELAYED_MAX: Final = 16_384  # requests per node that continue in a task; a few KiB each
RETRY_CHECK_S: Final = 1.0  # how often a slow request checks whether another attempt was applied

SPLIT: Final = Rejection(
    VETO_REEVALUATE_CODES[0], "one of them is refused: each is asked for itself"
)
_SPLIT_OUTCOMES: Final = Rejection(
    "too_costly", "a veto rule checks a counter that several events change: send one at a time"
)
_CALLS_WITH_CODE_MAX: Final = 32
"""With rule code, series are short, so the next is evaluated while this one is being committed."""
_NO_OBJECTION: Final = Objection("", "", "", "")
"""An empty objection, which changes nothing. It carries a verdict that has no operation."""
_FINISHED: Final = Evaluation(EvaluationKind.CONDITION, "")  # marks the end of `Steps`
_unpack: Final[Callable[[bytes], Any]] = msgpack.unpackb


class OwnRules:
    """The rules in a node's configuration file. This base class has none."""

    has_undeclared = False
    """Whether the cluster lacks some of these rules.

    The node accepts no writes until it has them.
    """
    evaluator = Evaluator()

    @property
    def covers_handlers(self) -> bool:
        """Whether one of these rules also checks handlers' writes, which then wait as well."""
        return False

    def note_rules_changed(self) -> None:
        """React to a change of the cluster's active rules."""

    async def call_rules(
        self, rules: Rules, verdict: VetoVerdict, *, transforms: bool = False
    ) -> None:
        """Call the rules' code within its time limits, and record the results in `verdict`.

        Rules that transform are called separately, before all others.
        """
        for rule, items in rules.code_for(verdict, transforms=transforms):
            if verdict.record_failure(rule, items[0], "this node does not have its code"):
                return


@dataclass(slots=True)
class _PendingRequest:
    """A request that is being evaluated."""

    request: ClientRequest
    done: Done
    rules: Rules
    verdicts: list[VetoVerdict]  # one, or one for the effects of each event
    rounds: int = 0  # the number of earlier evaluation rounds
    spent_s: float = 0.0  # on conditions and schemas, in all rounds
    checked_at: float = 0.0  # when it was last known not to be applied

    def pack(self) -> bytes:
        """Return the operation to propose. Hot path."""
        return with_verdict(self.request, self.verdicts, self.rules.active.version, self.rounds)


class _Applied(Exception):
    """Another attempt of the request was applied; the argument is its result."""


class VetoGate(WriteGate):
    """Evaluates veto rules for the requests of a node's clients."""

    redacted_requests = SHOWS_STORED_DATA

    def __init__(
        self,
        node: ServedNode,
        begin_task: Callable[..., None],
        flush: Callable[[], None],
        contain: Callable[[str, Exception], TremulaError],
    ) -> None:
        self._node = node
        self._machine = partial(attrgetter("machine"), node)
        self.own = OwnRules()
        self._begin_task = begin_task
        self._flush = flush
        self._contain_fault = contain
        self._rules: Rules | None = None
        self._calling = 0  # requests that wait for the code of rules
        # While such a request holds slots, it does not count toward the node's limit on writes in
        # flight (the write window).
        self._free_slots = VETO_SLOTS
        self._delayed = 0  # requests that have a task
        self._order = WriteOrder()
        # Two slices, so that delayed requests cannot use up the time of new ones.
        self._new_slice, self._delayed_slice = TimeSlice(), TimeSlice()

    def refresh(self) -> None:
        """Refresh the gate after entries were applied, because the rules may have changed."""
        active = self._node.machine.states[RuleCache].active
        self.is_on = bool(active and active.operations) or self.own.has_undeclared
        calls_code = active is not None and self._rules_of(active).has_code
        self.calls_max = _CALLS_WITH_CODE_MAX if calls_code else SERIES_CALLS_MAX
        self._new_slice.renew()

    def submit(self, operation: bytes, done: Done) -> None:
        """Evaluate the rules for an operation, and propose it or its rejection. Hot path."""
        self._evaluate(ClientRequest(operation, *_unpack(operation)), done, 0, 0.0)

    def submit_for_handler(self, operation: bytes, done: Done) -> None:
        """Like `submit`, with only the rules that cover the handlers on nodes."""
        self._evaluate(
            ClientRequest(operation, *_unpack(operation))._replace(is_handler=True), done, 0, 0.0
        )

    @property
    def covers_handlers(self) -> bool:
        """Whether a rule that is active, or about to be declared, checks the writes of handlers."""
        active = self._node.machine.states[RuleCache].active
        is_pending = self.own.has_undeclared and self.own.covers_handlers
        return is_pending or (active is not None and active.for_handlers is not None)

    def redact(
        self, name: str, args: list[Any], grants: Grants, done: Done, result: object
    ) -> None:
        done(redact_veto(result, name, args, grants, self._node.machine.states[RuleCache].active))

    async def check_member(self, name: str, address: str, actor: str, override: str | None) -> None:
        if override is None:
            await self.evaluate_action(
                [ProposedItem(Operation.MEMBER, name, [name, address], [])], actor
            )
        elif not override or not is_text(override, NAME_BYTES_MAX):
            raise Malformed(NO_REASON)

    async def evaluate_action(self, items: Sequence[ProposedItem], actor: str) -> None:
        """Evaluate the rules for a request that is not a log operation. Raises Vetoed.

        The port starts such a request after a read barrier, so no rule is missed.
        """
        request = ClientRequest(
            operation=b"",
            client_id=0,
            seq=0,
            name=REFUSE,
            args=list(_NO_OBJECTION),
            actor=actor,
            meta=None,
        )
        originals = [(part, list(part)) for item in items for part in (item.args, item.holder)]
        spent_s = 0.0
        for _ in range(VETO_ROUNDS_MAX + 1):
            if self.own.has_undeclared:
                raise _not_declared()
            if (active := self._node.machine.states[RuleCache].active) is None:
                return
            pending = self._prepare(request, lambda result: None, active, list(items), spent_s)
            await self._run(pending, pending.rules.begin(pending.verdicts))
            await self._call_code(pending)
            (verdict,), spent_s = pending.verdicts, pending.spent_s
            if (
                not (verdict.refusal or verdict.notes)
                and self._node.machine.states[RuleCache].active is active
            ):
                return
            result = await await_callback(partial(self._node.submit, pending.pack()))
            if isinstance(result, TremulaError):
                raise result
            if not _is_outdated(result):
                if verdict.refusal is not None:
                    raise Vetoed(
                        verdict.refusal.rule, verdict.refusal.reason, verdict.is_unavailable
                    )
                return
            for part, original in originals:  # a rule may have rewritten a value
                part[:] = original
        raise _too_many_rounds()

    def _rules_of(self, active: ActiveRules) -> Rules:
        if self._rules is None or self._rules.active is not active:
            self._rules = Rules(active)
            self.own.note_rules_changed()
        return self._rules

    def _prepare(
        self,
        request: ClientRequest,
        done: Done,
        active: ActiveRules,
        items: list[ProposedItem],
        spent_s: float,
    ) -> _PendingRequest:
        """Start a round of evaluation. Hot path."""
        node, keys = self._node, KeyStates(self._machine)
        now_ms = max(node.machine.wall_ms, node.wall_ms())  # an idle cluster's clock stands still
        if request.name in WITH_EFFECTS:
            units = groupby(items, attrgetter("unit"))
            verdicts = [VetoVerdict(list(each), keys, request.actor, now_ms) for _, each in units]
        else:
            is_action = request.name == REFUSE  # the only one with writes adds a schedule
            verdicts = [VetoVerdict(items, keys, request.actor, now_ms, is_scheduled=is_action)]
        for key in etcd_vetoes.inputs(request.args) if request.name == "etcd.txn" else ():
            is_range = key == etcd_vetoes.ANY_NEW_KEY
            verdicts[0].seen[key] = (
                node.machine.revision if is_range else keys.stored(key).mod_revision
            )
        if request.name == "lease.revoke":
            digest = lease_digest(node.machine.connection, active, request.args[0])
            verdicts[0].seen[etcd_vetoes.ANY_NEW_KEY] = digest
        rules = self._rules_of(active)
        if request.is_handler:
            assert rules.for_handlers is not None, "otherwise the request is exempt"
            rules = rules.for_handlers
        return _PendingRequest(request, done, rules, verdicts, 0, spent_s)

    def _evaluate(self, request: ClientRequest, done: Done, rounds: int, spent_s: float) -> None:
        """Run one round of evaluation. Hot path."""
        node, order = self._node, self._order
        if self.own.has_undeclared and (self.own.covers_handlers or not request.is_handler):
            done(_not_declared())
            return
        active, name, args = node.machine.states[RuleCache].active, request.name, request.args
        if active is None:
            node.submit(request.operation, done, is_own=request.is_own)
            return
        covering = active.for_handlers if request.is_handler else active
        # Skip the rules if none can apply, unless the request could overtake a delayed one.
        if covering is None or not (
            may_apply(covering, name, args) or (order.last and (name in OPERATIONS or name == EACH))
        ):
            operation = request.operation
            if request.is_handler and may_apply(active, name, args):
                # No rules version: this marks a handler's write, which these rules exempt.
                operation = wrap(request, [None, [], [], name, args])
            node.submit(operation, done, is_own=request.is_own)
            return
        try:
            items = list(items_of(name, args, node.machine))
            pending = self._prepare(request, done, active, items, spent_s)
            pending.rounds = rounds
            steps = pending.rules.begin(pending.verdicts)
            if order.last and order.must_wait(request.client_id, items):
                self._delay(pending, items, steps, None)
            elif (step := _advance(pending, steps, self._new_slice)) is not _FINISHED:
                self._delay(pending, items, steps, step)
            elif pending.rules.has_code and any(verdict.code for verdict in pending.verdicts):
                self._delay(pending, (), None, None)
            else:
                self._propose(pending)
        except RequestNotApplied:
            if rounds:  # this node has caught up meanwhile
                done(_unknown_request_result(name))
                return
            # Without a verdict it is rejected, and the rejection arrives once this node has caught
            # up.
            pending = self._prepare(request, done, active, [], spent_s)
            node.submit(request.operation, partial(self._on_result, pending))
        except Exception as error:
            self._fail(request, done, error)

    def _delay(
        self,
        pending: _PendingRequest,
        items: Sequence[ProposedItem],
        steps: Steps | None,
        step: Evaluation | None,
    ) -> None:
        """Queue a request behind its session's writes to the same targets, and start its task."""
        if self._delayed >= VETO_DELAYED_MAX:
            raise Overloaded("requests that wait for veto rules", VETO_DELAYED_MAX)
        self._delayed += 1
        pending.checked_at = trio.current_time()
        ticket = self._order.enter(pending.request.client_id, items)
        self._begin_task(self._finish, pending, ticket, steps, step)

    async def _finish(
        self,
        pending: _PendingRequest,
        ticket: OrderTicket,
        steps: Steps | None,
        step: Evaluation | None,
    ) -> None:
        """Continue a delayed request from `step`, and propose it."""
        self._new_slice.renew()
        try:
            await ticket.wait()
            if steps is not None:
                await self._run(pending, steps, step)
            if any(verdict.code for verdict in pending.verdicts):
                ticket.release()  # code is called for many requests at a time
                await self._call_code(pending)
                self._propose(pending)
            else:
                await self._order.in_place(partial(self._propose, pending))
        except _Applied as applied:
            pending.done(applied.args[0])
        except Exception as error:
            await self._order.in_place(partial(self._fail, pending.request, pending.done, error))
        finally:
            ticket.release()
            self._delayed -= 1
        self._flush()

    async def _run(
        self, pending: _PendingRequest, steps: Steps, step: Evaluation | None = None
    ) -> None:
        """Run steps to their end, in time slices and in the worker."""
        while step is not _FINISHED:
            if (spent_ms := int(pending.spent_s * 1000)) > VETO_EVALUATION_MS_MAX:
                raise LimitExceeded("veto_evaluation_ms_max", spent_ms, VETO_EVALUATION_MS_MAX)
            if trio.current_time() - pending.checked_at >= RETRY_CHECK_S:
                await self._check_not_applied(pending)
            if step is not None:
                await self.own.evaluator.evaluate(step)
                pending.spent_s += step.cpu_s
            if self._delayed_slice.left_s <= 0:
                await self._delayed_slice.wait()
            step = _advance(pending, steps, self._delayed_slice)

    async def _check_not_applied(self, pending: _PendingRequest) -> None:
        """Raise _Applied if the client's session has a result for the request.

        A client retries a slow request, perhaps at another node. Without this check, no attempt
        would finish before the next one starts.
        """
        request = pending.request
        if request.client_id and request.name != EACH:
            probe = wrap(request, [NO_VERSION, [], [], REFUSE, _NO_OBJECTION])
            result = await await_callback(partial(self._node.submit, probe))
            if not (_is_outdated(result) or isinstance(result, TremulaError)):
                raise _Applied(result)
        pending.checked_at = trio.current_time()

    async def _call_code(self, pending: _PendingRequest) -> None:
        """Reach the verdicts of a request for which `Rules.begin` has selected code."""
        verdicts = pending.verdicts
        if not any(verdict.code for verdict in verdicts):
            return
        if self._calling >= VETO_PENDING_MAX:
            raise Overloaded("requests that wait for veto rules", VETO_PENDING_MAX)
        # The rules of one verdict are called one after another.
        calls = sum(max(map(len, verdict.code.values()), default=0) for verdict in verdicts)
        slots = max(calls, len(pending.request.operation) // VETO_SLOT_BYTES)
        if slots > self._free_slots:
            slots = 0  # it stays in the window, so overload refuses writes before rules time out
        self._calling += 1
        self._free_slots -= slots
        try:
            with outside_window(pending.done) if slots else nullcontext():
                await self._evaluate_verdicts(pending)
        except ExceptionGroup as errors:
            raise unwrap_single(errors.exceptions[0]) from None
        finally:
            self._calling -= 1
            self._free_slots += slots

    async def _evaluate_verdicts(self, pending: _PendingRequest) -> None:
        verdicts = pending.verdicts
        if len(verdicts) == 1 or _share_keys(verdicts):
            for verdict in verdicts:
                await self._evaluate_verdict(pending, verdict)
            return
        async with trio.open_nursery() as nursery:
            for verdict in verdicts:
                nursery.start_soon(self._evaluate_verdict, pending, verdict)
                await trio.lowlevel.checkpoint()

    async def _evaluate_verdict(self, pending: _PendingRequest, verdict: VetoVerdict) -> None:
        """Run the transforming rules, then the conditions and schemas, then the remaining code."""
        rules = pending.rules
        await self._run(pending, verdict.keys.link_earlier_changes(verdict.items))
        await self.own.call_rules(rules, verdict, transforms=True)
        if verdict.refusal is None:
            await self._run(pending, rules.evaluate(verdict))
        if verdict.refusal is None:
            await self.own.call_rules(rules, verdict)
        if verdict.refusal is None:
            verdict.keys.accept_changes()

    def _propose(self, pending: _PendingRequest) -> None:
        """Propose the request with its verdict, or split a rejected series. Hot path."""
        if pending.request.name == EACH and pending.verdicts[0].refusal is not None:
            pending.done(SPLIT)
        else:
            done = partial(self._on_result, pending)
            self._node.submit(pending.pack(), done, is_own=pending.request.is_own)

    def _fail(self, request: ClientRequest, done: Done, raised: Exception) -> None:
        """Report an error. One request of a series must not make the others fail."""
        if isinstance(raised, MustSplit):
            done(_SPLIT_OUTCOMES)
            return
        error = self._contain_fault(request.name, raised)
        done(SPLIT if request.name == EACH and not isinstance(error, Overloaded) else error)

    def _on_result(self, pending: _PendingRequest, result: object) -> None:
        """Respond with the result of apply, or evaluate again if the verdict was out of date."""
        if _is_outdated(result):
            if pending.rounds < VETO_ROUNDS_MAX:
                operation = pending.request.operation  # the original, before any rule rewrote it
                request = ClientRequest(operation, *_unpack(operation))
                request = request._replace(is_handler=pending.request.is_handler)
                self._evaluate(request, pending.done, pending.rounds + 1, pending.spent_s)
                return
            result = _too_many_rounds()
        elif (
            isinstance(result, Rejection)
            and result.code == VETOED
            and pending.request.name not in SHOWS_STORED_DATA  # `redact` needs the rejection
            # Without a refusal now, this is the stored result of an earlier attempt.
            and all(each.is_unavailable or not each.refusal for each in pending.verdicts)
        ):
            rule, _, reason = result.detail.partition(": ")
            result = Vetoed(rule, reason, is_temporary=True)
        pending.done(result)


def _advance(pending: _PendingRequest, steps: Steps, time: TimeSlice) -> Evaluation | None:
    """Run steps until they are _FINISHED, an evaluation is costly, or the slice ends. Hot path."""
    if time.left_s <= 0:
        return None
    clock = time.clock
    now = started = clock()
    end = started + time.left_s
    for step in steps:
        now = clock()
        if step is not None or now >= end:
            break
    else:
        step = _FINISHED
    time.left_s = end - now
    pending.spent_s += now - started
    return step


def _share_keys(verdicts: list[VetoVerdict]) -> bool:
    """Check whether the effects of one event change a key that those of another one change."""
    keys = [
        {item.about for item in each.items if item.operation in KEY_OPERATIONS} for each in verdicts
    ]
    return sum(map(len, keys)) > len(set().union(*keys))


def _is_outdated(result: object) -> bool:
    return isinstance(result, Rejection) and result.code in VETO_REEVALUATE_CODES


def _not_declared() -> Overloaded:
    return Overloaded("requests that wait for this node's veto rules")


def _too_many_rounds() -> Overloaded:
    return Overloaded("changes of the key while the veto rules are evaluated")


def _unknown_request_result(name: str) -> object:
    """Return the result of replying to a request that does not exist."""
    if name == EACH:
        return SPLIT
    return False if name == "respond" else Malformed(f"{name}: there is no such request")
