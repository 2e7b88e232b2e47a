"""Evaluate the conditions and schemas of veto rules, and select the code that must be called.

A *veto rule* can refuse a write before it is proposed. It is a condition, a JSON schema, or code.
gate.py turns a request into *items*, one for each write, and groups those that fail together in a
`VetoVerdict`. It then calls `Rules.begin`, which takes these steps:

1. If a rule reads values, work out what each increment or put with `keep_ttl` would store.
2. List in `verdict.code` the rules with code that cover an item.
3. If no such rule was found, run `evaluate` for the conditions and schemas. Otherwise leave that to
   the gate, which first calls the code that rewrites values, then `evaluate`, then the other code.

A rule sees an item as the event that it would cause (a `Delivery`). An objection of an enforced
rule becomes the verdict's `refusal`, and other objections become its `notes`. The verdict also
lists the revisions of the keys that the rules have read, so that apply can see if it is out of
date.

The steps are generators. They yield None to let other tasks run, or an `Evaluation` that is too
costly for the event loop, which the caller must run before it continues. Pure code, no I/O.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from cluster.features.vetoes import increments
from cluster.features.vetoes.key_states import KeyStates
from cluster.features.vetoes.proposed_changes import (
    ABSENT,
    KEY_OPERATIONS,
    ProposedItem,
    delivery_of,
)
from hooks.conditions.clauses import Read
from hooks.conditions.condition import Condition, ConditionFailed, condition
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from hooks.conditions.schema import schema
from hooks.conditions.variables import TooCostly
from hooks.limits import VETO_NOTES_MAX
from hooks.vetoes.rule import LOCAL_TYPES, Mode, OnFailure, Operation, Rule, Scope
from hooks.vetoes.state import ActiveRules, Objection
from tremula.runtime.api.delivery import Delivery

Steps = Iterator[Evaluation | None]

_SCOPES_PER_STEP: Final = 8  # with so few rules, an out-of-scope write does not yield
_KEY_STATE_FIELDS: Final = frozenset(
    ("is_create", "version", "create_revision", "previous_revision", "existed")
)
"""Payload fields that depend on the key's state. A rule that reads one is tied to a revision."""
_WITHOUT_VALUE: Final = _KEY_STATE_FIELDS | {"key"}
"""Payload fields that do not depend on the value or the expiry that a key gets."""


@dataclass(slots=True, eq=False, repr=False)
class VetoVerdict:
    """The evaluation state of writes that are rejected together.

    These are the writes of a request, or the effects of one event.
    """

    items: list[ProposedItem]
    keys: KeyStates
    actor: str | None  # the caller
    now_ms: int
    is_scheduled: bool = False  # the writes are applied later, to whatever state there is then
    refusal: Objection | None = None
    # The refusal is about a key that the request does not name: one of a lease or of a range.
    is_refused_for_listed_key: bool = False
    is_unavailable: bool = False  # the refusal is for lack of a result from a rule's code
    notes: list[tuple[str, ...]] = field(default_factory=list)  # the mode and the objection
    seen: dict[str, int] = field(default_factory=dict)  # key -> the revision that the rules saw
    code: dict[str, list[int]] = field(
        default_factory=dict
    )  # rule with code -> indexes of the items in its scope
    deadline_s: float = 0.0  # the deadline for all rule code; 0 until the first call
    times: list[str] = field(default_factory=list)  # the time that each rule took

    def delivery_of(self, item: ProposedItem, reads_key: bool) -> Delivery:
        """Build an item's event. With `reads_key` it shows the state of the key, and the verdict
        holds only while the key stays in that state. Hot path."""
        before = ABSENT
        if reads_key and item.operation in KEY_OPERATIONS:
            stored = self.keys.stored(item.about)
            self.seen[item.about] = stored.mod_revision
            before = item.before or stored
        return delivery_of(item, before, self.actor, self.now_ms)

    def record_objection(self, rule: Rule, item: ProposedItem, reason: str) -> bool:
        """Record an objection, and return whether it ends the request."""
        found = Objection(rule.name, item.operation, item.about, reason)
        if rule.mode is Mode.ENFORCE:
            self.refusal, self.is_refused_for_listed_key = found, item.is_listed
            return True
        if len(self.notes) < VETO_NOTES_MAX:
            self.notes.append((str(rule.mode), *found))
        return False

    def record_failure(self, rule: Rule, item: ProposedItem, reason: str) -> bool:
        """Record that a rule gave no result, and return whether that ends the request."""
        if rule.on_failure is OnFailure.ALLOW:
            return False
        self.is_unavailable = rule.mode is Mode.ENFORCE and rule.type not in LOCAL_TYPES
        return self.record_objection(rule, item, reason)


class _Condition:
    """A rule with a condition or a schema.

    `decide` returns True to allow a write, and False to object. A string is also an objection, and
    says where the schema is violated. `ConditionFailed` means that the rule gave no result.
    """

    __slots__ = ("decide", "kind", "reads_key", "reads_value", "rule", "scope", "text")

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.scope = Scope(rule)
        self.text = str(rule.schema or rule.require)
        self.kind = EvaluationKind.SCHEMA if rule.schema else EvaluationKind.CONDITION
        compiled = schema(self.text) if rule.schema else condition(self.text)
        self.decide: Callable[[Delivery, bool], bool | str | ConditionFailed] = (
            (lambda *_: compiled) if isinstance(compiled, ConditionFailed) else compiled.decide
        )
        clauses = compiled.reads() if isinstance(compiled, Condition) else []
        reads = [read for clause in clauses for read in clause]
        self.reads_key = any(map(_reads_key_state, reads))
        self.reads_value = bool(rule.schema) or any(map(_reads_value, reads))

    def record_objection(
        self, verdict: VetoVerdict, item: ProposedItem, found: bool | str | ConditionFailed
    ) -> bool:
        """Record a result other than True. Returns whether it ends the request."""
        if isinstance(found, ConditionFailed):
            problem = f"the rule cannot be evaluated: {found.text}"
            return verdict.record_failure(self.rule, item, problem)
        reason = self.rule.fixed_reason
        if isinstance(found, str):  # the location of the schema violation
            reason = f"{reason}: {found}" if reason else found
        return verdict.record_objection(self.rule, item, reason)


class Rules:
    """One version of the active rules. The first request compiles them."""

    def __init__(self, active: ActiveRules) -> None:
        self.active = active
        self.for_handlers = None if active.for_handlers is None else Rules(active.for_handlers)
        self._uncompiled = [rule for rule in reversed(active.rules) if rule.type in LOCAL_TYPES]
        self._conditions: list[_Condition] = []
        self._code = [(rule, Scope(rule)) for rule in active.rules if rule.type not in LOCAL_TYPES]
        self.has_code = self._reads_keys = bool(self._code)
        self._value_readers = list(self._code)

    def begin(self, verdicts: list[VetoVerdict]) -> Steps:
        """Select the rules with code. If none applies, also evaluate the conditions. Hot path."""
        while self._uncompiled:
            self._conditions.append(each := _Condition(self._uncompiled.pop()))
            self._reads_keys |= each.reads_key
            if each.reads_value:
                self._value_readers.append((each.rule, each.scope))
            yield None
        if self._value_readers and _any_keeps_ttl(verdicts):
            yield from self._resolve_increments(verdicts)
        if self._code:
            for verdict in verdicts:
                if verdict.refusal is None:
                    yield from self._select_code(verdict)
            if any(verdict.code for verdict in verdicts):
                return
        for verdict in verdicts:
            if verdict.refusal is not None:
                continue
            # A rule that reads a key's state must also see the request's earlier writes.
            is_ordered = self._reads_keys and (len(verdicts) > 1 or len(verdict.items) > 1)
            if is_ordered:
                yield from verdict.keys.link_earlier_changes(verdict.items)
            yield from self.evaluate(verdict)
            if is_ordered and verdict.refusal is None:
                verdict.keys.accept_changes()

    def evaluate(self, verdict: VetoVerdict) -> Steps:
        """Evaluate all conditions and schemas, up to the first refusal. Hot path."""
        for item in verdict.items:
            operation, about = item.operation, item.about
            delivery: Delivery | None = None
            shows_key = False
            for each in self._conditions:
                if not each.scope.covers(operation, about):
                    continue
                if item.amount is not None and each.reads_value and item.lacks_value:
                    continue
                if delivery is None or (each.reads_key and not shows_key):
                    delivery, shows_key = verdict.delivery_of(item, each.reads_key), each.reads_key
                try:
                    found = each.decide(delivery, True)
                except TooCostly:
                    yield (evaluation := Evaluation(each.kind, each.text, delivery))
                    found = evaluation.result
                yield None
                if found is not True and each.record_objection(verdict, item, found):
                    return
            if delivery is None and len(self._conditions) > _SCOPES_PER_STEP:
                yield None

    def code_for(
        self, verdict: VetoVerdict, *, transforms: bool = False
    ) -> Iterator[tuple[Rule, list[ProposedItem]]]:
        """Yield the rules whose code must be called, in order, each with its items."""
        for rule, _ in self._code:
            if rule.transform is transforms and rule.name in verdict.code:
                yield rule, [verdict.items[index] for index in verdict.code[rule.name]]

    def _resolve_increments(self, verdicts: list[VetoVerdict]) -> Steps:
        """Turn each increment or put with `keep_ttl` into the plain put that has its result.

        If the result cannot be known yet, the rules that read the value object. Raises
        `increments.MustSplit` if the effects of an earlier event change the same key.
        """
        changed: set[str] = set()  # by the effects of earlier events
        for verdict in verdicts:
            items = verdict.items
            stored = partial(self._stored_content, verdict, changed)
            for index, put in increments.sums(items, stored, self._may_rewrite):
                item = items[index]
                if isinstance(put, increments.Unknown):
                    write = "a put with keep_ttl" if item.amount is None else "an increment"
                    reason = f"the result of {write} cannot be checked: {put.reason}"
                    readers = self._readers_of(item.about)
                    # Not a failure of the rule, or `on_failure` would let any caller bypass it.
                    if any(verdict.record_objection(rule, item, reason) for rule in readers):
                        break
                elif put is not None:
                    items[index] = item._replace(args=put)
                yield None
            changed.update(item.about for item in items if item.operation in KEY_OPERATIONS)

    def _stored_content(
        self, verdict: VetoVerdict, changed: set[str], key: str
    ) -> increments.KeyContent | increments.Unknown:
        """Return what the first increment of a key finds, and tie the verdict to that."""
        if not self._readers_of(key):
            return increments.KeyContent(None)
        if verdict.is_scheduled:
            return increments.IN_SCHEDULE
        if key in changed:
            raise increments.MustSplit
        content = verdict.keys.content(key)
        verdict.seen[key] = verdict.keys.stored(key).mod_revision
        return content

    def _readers_of(self, key: str) -> list[Rule]:
        return [rule for rule, scope in self._value_readers if scope.covers(Operation.PUT, key)]

    def _may_rewrite(self, key: str) -> bool:
        return any(rule.transform for rule in self._readers_of(key))

    def _select_code(self, verdict: VetoVerdict) -> Steps:
        for index, item in enumerate(verdict.items):
            for rule, scope in self._code:
                if scope.covers(item.operation, item.about) and not item.lacks_value:
                    verdict.code.setdefault(rule.name, []).append(index)
            yield None


def _reads_key_state(read: Read) -> bool:
    return read.variable == "data" and (read.field is None or read.field in _KEY_STATE_FIELDS)


def _reads_value(read: Read) -> bool:
    return read.variable == "json" or (read.variable == "data" and read.field not in _WITHOUT_VALUE)


def _any_keeps_ttl(verdicts: list[VetoVerdict]) -> bool:
    """Check for an increment or a put with `keep_ttl`, whose result depends on the stored key."""
    return any(item.keeps_ttl for verdict in verdicts for item in verdict.items)
