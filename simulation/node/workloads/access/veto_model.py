"""The rules of the veto workload, the writes that it makes, and a model of the verdicts.

Each written value has an id and names its flaw, so the model needs no evaluator to know which rule
objects to it. The model learns from the log which rules were active and what state each key had.

A *veto rule* can refuse a write before it commits. Clients of the workload (vetoes.py) set and
change `SET_RULES`, while `FILE_RULES` are in the nodes' configuration files. A *flaw* is a word in
the value that a particular rule rejects, and several rules reject `many`. A *line* is a sequence of
writes that apply together, such as one branch of a transaction.

Each `ModelVetoRule` pairs a real configuration with a Python function that predicts its verdict.
`VetoInputs.after` follows the log event by event, and `objections` predicts which rules refuse a
request at that point. The `@hook` and `@job` functions run on the nodes, as the code of rules or as
writers that the rules must exempt.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import trio

from tremula import effects
from tremula.effects import Effect
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook, job
from tremula.runtime.api.exceptions import Veto
from tremula.runtime.calls.async_contexts import AsyncHookContext

CODE_KEY: Final = "veto/code"
KEYS: Final = ("veto/k0", "veto/k1", "veto/k2", "veto/a", "veto/b", CODE_KEY, "unruled/a")
ASK_KEY, ASK_TOPIC = "veto/ask", "vetoask"
ODD_KEYS: Final = ("veto/banned", "tremula/banned")
TOPIC, QUEUE, GROUP, WORK, TRIGGER = "veto.a", "veto", "veto", "vetowork", "vetotrigger"
WRITTEN, DELETED = "hooks.kv.write_committed", "hooks.kv.delete_committed"
VALUES: Final = {
    "operations": ["put", "publish", "respond", "job"],
    **{"keys": "veto/", "topics": "veto.*", "queues": QUEUE},
}
"""The scope of most rules."""
NO_VERDICT_REASONS: Final = (
    "no answer",
    "not asked",
    "this node does not",
    "the hooks of this node",
)
"""Prefixes of the reason when a rule's code did not respond, which faults can always cause."""
REWRITTEN: Final = {"raw": "", "hidden": "code"}  # how the rule `rewrite` changes flaws
FLAWS: Final = (
    "even", "odd", "schema", "costly", "lenient", "absent", "many", "many", "warn", "audit",
)  # fmt: skip
CODE_FLAWS: Final = ("code", "crash", "slow", "tolerated", *REWRITTEN, "raw")


class Write(NamedTuple):
    """One operation of a request."""

    operation: str
    subject: str
    id: str = ""
    flaw: str = ""

    @property
    def value(self) -> bytes:
        """The JSON that is sent."""
        extra = {} if self.flaw == "absent" else {"extra": self.flaw != "lenient"}
        return json.dumps({"id": self.id, "flaw": self.flaw, **extra}).encode()

    @property
    def rewritten(self) -> Write:
        """The write that rules evaluate and the cluster stores, after any transform."""
        flaw = REWRITTEN.get(self.flaw, self.flaw) if self.subject == CODE_KEY else self.flaw
        return self._replace(flaw=flaw)

    @property
    def effect(self) -> Effect:
        """The write as an item of a batch, a transaction or an acknowledgement."""
        if self.operation == "put":
            return effects.put(self.subject, self.value)
        if self.operation == "delete":
            return effects.delete(self.subject)
        if self.operation == "job":
            return effects.submit(self.subject, self.id, self.value)
        return effects.publish(self.subject, self.value)


class ModelVetoRule(NamedTuple):
    """A rule, and its model: a function of a write, its key's version, and the rule's changes."""

    table: dict[str, Any]
    rejects: Callable[[Write, int, int], bool]

    def covers(self, write: Write) -> bool:
        """Return whether the write is in the rule's scope."""
        prefix = self.table.get("keys", "") if write.operation in ("put", "delete") else "veto"
        return (
            write.operation in self.table.get("operations", ["put"])
            and write.subject.startswith(prefix)
            and not write.subject.startswith("tremula/")
        )


def _flawed(*flaws: str) -> Callable[[Write, int, int], bool]:
    return lambda write, version, changes: write.flaw in flaws


def forbidding(*flaws: str) -> dict[str, Any]:
    """Return the settings of a rule that objects to these flaws."""
    return {**VALUES, "require": f"!(json.flaw in {json.dumps(flaws)})"}


CHANGING: Final = "changing"
"""This rule alternates between two conditions, so its events show which one is active."""
SET_RULES: Final = {  # in priority order, which differs from alphabetical order
    "strict": ModelVetoRule({**VALUES, "require": "json.extra == json.extra"}, _flawed("absent")),
    "schema": ModelVetoRule(
        {**VALUES, "schema": {"properties": {"flaw": {"not": {"enum": ["schema", "many"]}}}}},
        _flawed("schema", "many"),
    ),
    "once": ModelVetoRule(
        {"keys": "veto/k", "require": "data.is_create && data.version == 1 && event.revision == 0"},
        lambda write, version, _: version > 0,
    ),
    "lenient": ModelVetoRule(
        {**VALUES, "require": "json.extra", "on_failure": "allow"}, _flawed("lenient")
    ),
    "keep": ModelVetoRule(
        {"keys": "veto/k0", "operations": ["delete"], "require": "data.version == 0"},
        lambda write, version, _: version > 0,
    ),
    "costly": ModelVetoRule(  # too slow to compile for the event loop, so its requests are delayed
        {"keys": "veto/a", "require": r"!json.flaw.matches(r'(?i)^(costly|man\S)$')"},
        _flawed("costly", "many"),
    ),
    CHANGING: ModelVetoRule(
        VALUES, lambda write, _, changes: write.flaw in ("many", ("even", "odd")[changes % 2])
    ),
    "all-keys": ModelVetoRule(
        {"operations": ["put"], "require": '!data.key.endsWith("/banned")'},
        lambda write, version, _: write.subject.endswith("/banned"),
    ),
}
FILE_RULES: Final = {
    "members": ModelVetoRule(
        {"operations": ["member"], "require": '!data.node.startsWith("veto")'}, lambda *_: True
    ),
    "warn": ModelVetoRule({**forbidding("warn"), "mode": "warn"}, _flawed("warn")),
    "audit": ModelVetoRule({**forbidding("audit"), "mode": "audit"}, _flawed("audit")),
    "rewrite": ModelVetoRule(
        {"keys": CODE_KEY, "handler_id": "veto_rewrite", "transform": True}, _flawed()
    ),
    "tolerant": ModelVetoRule(
        {"keys": CODE_KEY, "handler_id": "veto_tolerant", "on_failure": "allow"}, _flawed()
    ),
    "code": ModelVetoRule(
        {"keys": CODE_KEY, "handler_id": "veto_code"}, _flawed("code", "crash", "slow")
    ),
    "job-event": ModelVetoRule(
        {
            **{"operations": ["job"], "queues": QUEUE},
            "require": f'event.key == "{QUEUE}" && event.topic == json.id',
        },
        _flawed(),
    ),
    "ask": ModelVetoRule({"keys": ASK_KEY, "ask": ASK_TOPIC, "timeout": "600ms"}, _flawed("asked")),
}
VERSIONED: Final = "versioned"
"""A rule that covers no write. Its `version` differs between the nodes' files."""
RULES: Final = SET_RULES | FILE_RULES
TARGETS: Final = {
    "strict": Write("put", "veto/b", flaw="absent"),
    "schema": Write("put", "veto/b", flaw="schema"),
    "once": Write("put", "veto/k1"),
    "lenient": Write("put", "veto/b", flaw="lenient"),
    "keep": Write("delete", "veto/k0"),
    "costly": Write("put", "veto/a", flaw="costly"),
    CHANGING: Write("put", "veto/b", flaw="odd"),
    "all-keys": Write("put", "veto/banned"),
}
"""For each rule that clients set, a write that only this rule objects to."""


@hook()
async def veto_rewrite(context: HookContext) -> Effect | None:
    """Replace some flaws."""
    sent = json.loads(context.payload()["value"])
    write = Write("put", CODE_KEY, sent["id"], sent["flaw"])
    return write.rewritten.effect if write.flaw in REWRITTEN else None


@hook()
async def veto_tolerant(context: HookContext) -> None:
    """Fail for one flaw."""
    if json.loads(context.payload()["value"])["flaw"] == "tolerated":
        raise RuntimeError("tolerated")


@hook()
async def veto_code(context: HookContext) -> None:
    """Refuse, fail or hang."""
    flaw = json.loads(context.payload()["value"])["flaw"]
    if flaw == "slow":
        await trio.sleep(60)
    if flaw in ("code", "crash"):
        raise Veto("flawed") if flaw == "code" else RuntimeError("crash")


@hook(ASK_TOPIC, start="earliest", partitions=1)
async def veto_responder(context: HookContext) -> Effect:
    """Reply to the rule with `ask`."""
    flaw = json.loads(json.loads(context.event.payload)["data"]["value"])["flaw"]
    return effects.respond(context.event, "ask" if flaw == "asked" else "")


@hook(TRIGGER, start="earliest", on_failure="block", partitions=1, timeout="2s")
async def veto_handler(context: AsyncHookContext) -> Effect:
    """Make forbidden writes, through the handler's client and as an effect."""
    await context.client.put("veto/handler", Write("put", "", flaw="many").value)
    return Write("put", "veto/handler", f"handled.{context.revision}", "many").effect


@job(QUEUE, ">")
async def veto_job(context: HookContext) -> Effect:
    """Make a forbidden write as the effect of a job that runs on a node."""
    return Write("put", "veto/handler", flaw="many").effect


HANDLERS: Final = (veto_rewrite, veto_tolerant, veto_code, veto_responder, veto_handler, veto_job)


class VetoInputs(NamedTuple):
    """The state that verdicts depend on, after one revision."""

    enabled: dict[str, bool]
    versions: dict[str, int]  # of keys
    changes: int  # changes to the rule CHANGING since its creation

    def after(self, event: Event) -> VetoInputs:
        """Apply an event."""
        key = event.key or ""
        if event.topic in (WRITTEN, DELETED) and key in KEYS:
            version = self.versions.get(key, 0) + 1 if event.topic == WRITTEN else 0
            return self._replace(versions={**self.versions, key: version})
        if event.topic != "hooks.veto.changed":
            return self
        (name, change, _), enabled = event.data, dict(self.enabled)
        changes = self.changes + (change == "set" and name == CHANGING and name in enabled)
        if change == "removed":
            del enabled[name]
        else:
            enabled[name] = enabled.get(name, True) if change == "set" else change == "enabled"
        return VetoInputs(enabled, self.versions, changes)

    def objections(self, lines: Sequence[Sequence[Write]]) -> Iterator[str]:
        """Yield for each forbidden write the first rule that forbids it."""
        for line in lines:
            versions = dict(self.versions)
            for write in line:
                version = versions.get(write.subject, 0)
                for name, rule in RULES.items():
                    is_enforced = self.enabled.get(name) and "mode" not in rule.table
                    if (
                        is_enforced
                        and rule.covers(write)
                        and rule.rejects(write.rewritten, version, self.changes)
                    ):
                        yield name
                        break
                versions[write.subject] = version + 1 if write.operation == "put" else 0


def table_of(name: str, **keys: Any) -> dict[str, Any]:
    """Return a rule as it is configured. Its name is also its reason."""
    priority = list(RULES).index(name)
    return {"name": name, "reason": name, "priority": priority, **RULES[name].table, **keys}
