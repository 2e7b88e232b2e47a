"""Veto rules that change while nodes fail, and clients that violate them by every kind of write.

The invariants follow docs/reference/veto-rules.md, with the model in veto_model.py:
- Everything in the log was allowed at its position, apart from overrides and writes of handlers.
- Each refusal and each success is correct for some position between the request and its response.
- A refused request writes nothing, and an accepted one writes everything, as rules rewrote it.
- Refusals, warnings, audits and overrides are counted and reported.

A *veto rule* can refuse a write, and an *override* bypasses the rules. Each write has a unique id,
and may name a *flaw* that some rule rejects. A *position* is a revision of the log.

Each `VetoClient` records its writes as `WriteRequest`s, with the positions at which it sent them
and got the response. At the end, `Vetoes.check` computes the state of the rules at every position,
and checks each request against the states in its interval.
"""

import json
from collections import Counter
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

import apsw
import trio

from hooks.vetoes.state import listing
from pubsub.consumer_groups import dead_letters
from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import expect
from simulation.node.workloads.access.veto_model import (
    ASK_KEY,
    CHANGING,
    CODE_FLAWS,
    CODE_KEY,
    DELETED,
    FILE_RULES,
    FLAWS,
    GROUP,
    HANDLERS,
    KEYS,
    NO_VERDICT_REASONS,
    ODD_KEYS,
    QUEUE,
    RULES,
    SET_RULES,
    TARGETS,
    TOPIC,
    TRIGGER,
    VERSIONED,
    WORK,
    WRITTEN,
    VetoInputs,
    Write,
    forbidding,
    table_of,
)
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient
from tremula.errors import DefiniteError, Vetoed
from tremula.events.event import (
    VALUE_OR_PAYLOAD,
    Event,
    JobData,
    OverrideData,
    RefusalData,
    WriteData,
)
from tremula.runtime.loading.registry import Registry
from tremula.values.units import as_duration

NUMBER_FROM: Final = 1_400  # each client number identifies a simulated host
UNEVALUATED: Final = "the rule cannot be evaluated"
CLIENTS: Final = 4  # the first one changes the rules
CHANGES: Final = (
    ("set",), ("set", "enable"), ("disable", "enable"), ("disable", "enable"), ("remove", "set"),
    ("disable",), ("remove",),
)  # fmt: skip
PAUSE_S: Final = 0.08  # added to the writers' think time: each step is several requests


@dataclass(slots=True)
class WriteRequest:
    """Writes that are accepted or refused together, and the response to them."""

    method: str
    branches: list[list[Write]]  # a transaction has two, other requests one; the first is taken
    first: int  # the newest revision when it was sent
    last: int = 0  # the newest revision when the response arrived
    outcome: Outcome = Outcome.INFO
    refusal: Vetoed | None = None
    event: int = 0  # the acknowledged revision, if the writes are its effects

    @property
    def writes(self) -> list[Write]:
        """The writes of all branches."""
        return [write for line in self.branches for write in line]


class Vetoes(ClientsWorkload):
    """One client that changes the rules, and several that write."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.requests: list[WriteRequest] = []
        self.ids = 0
        self._versions: dict[str, int] = {}  # of the rule VERSIONED, by node
        super().__init__(world, random, VetoClient, range(NUMBER_FROM, NUMBER_FROM + CLIENTS))

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the handlers, and add `FILE_RULES` to the node's configuration file."""
        for function in HANDLERS:
            registry.add(function)
        self._versions[machine.name] = self.random.randint(2, 9)
        for table in (*map(table_of, FILE_RULES), _versioned(self._versions[machine.name])):
            keys = (f"{key} = {json.dumps(value)}\n" for key, value in table.items())
            machine.handlers += f"[[hooks.veto]]\n{''.join(keys)}"

    def is_done(self) -> bool:
        """Return whether the handler has written for each of its events, despite the rules."""
        if not super().is_done():
            return False
        events = self.world.archive.events
        wanted = {f"handled.{event.revision}" for event in events if event.topic == TRIGGER}
        return wanted <= set(map(_id_of, events))

    def check(self, events: Sequence[Event]) -> None:
        """Check each request and response against the state of the rules according to the log."""
        states = [VetoInputs(dict.fromkeys(FILE_RULES, True), {}, 0)]
        logged: dict[str, Event] = {}
        for event in events:
            _check_event(event, states[-1])
            states.append(states[-1].after(event))
            logged.setdefault(_id_of(event), event)
        logged.pop("", None)
        for request in self.requests:
            _check_writes(request, logged, states)
            _check_response(request, states[request.first : request.last + 1])
        node = self.world.final_node()
        self._check_reports(events, node.machine.connection)
        self._check_dead_letters(node.machine.connection)
        self._check_version(node.machine.connection)

    def _check_version(self, connection: apsw.Connection) -> None:
        """Check that the highest version is active, whichever node declared its rules last."""
        (status,) = (each for each in listing(connection) if each.rule.name == VERSIONED)
        highest = max(self._versions.get(node, 1) for node in status.nodes)
        expect(f"the version of the veto rule {VERSIONED}", status.rule.version, highest)

    def _check_dead_letters(self, connection: apsw.Connection) -> None:
        letters = dead_letters.listing(connection, GROUP) or ()
        errors = {letter["revision"]: letter["error"] for letter in letters}
        for request in self.requests:
            refusal = request.refusal
            if request.event and refusal and refusal.rule not in errors.get(request.event, ""):
                raise Violation(f"refused effects left no dead letter: {request}")

    def _check_reports(self, events: Sequence[Event], connection: apsw.Connection) -> None:
        """Check each rule's counters and events against the refusals that the clients saw.

        Requests with an unknown outcome may have been counted, so a counter has two bounds.
        """
        listed = {each.rule.name: each for each in listing(connection)}
        reports = [event for event in events if event.topic == "hooks.veto.refused"]
        repeated = Counter((event.data[RefusalData.RULE], event.log_index) for event in reports)
        if max(repeated.values(), default=0) > 1:
            raise Violation(
                f"a veto rule was reported twice at one time: {repeated.most_common(1)}"
            )
        unknown = sum(not each.refusal and each.outcome is not Outcome.OK for each in self.requests)
        for name in listed.keys() & {CHANGING, *FILE_RULES}:
            rule, mode = RULES[name], RULES[name].table.get("mode")
            least = sum(bool(each.refusal and each.refusal.rule == name) for each in self.requests)
            most, counted = least + unknown, listed[name].refused + listed[name].passed
            if mode:
                objected = [
                    request.outcome
                    for request in self.requests
                    for write in request.writes
                    if request.method != "override" and rule.covers(write) and write.flaw == mode
                ]
                least, most = objected.count(Outcome.OK), len(objected)
            if not least <= counted <= most or bool(listed[name].passed) != bool(mode and counted):
                raise Violation(f"the veto rule {name} counts {counted}, not {least} to {most}")
            is_reported = any(event.data[RefusalData.RULE] == name for event in reports)
            if is_reported != (counted > 0 and mode != "audit"):
                raise Violation(f"the events of the veto rule {name} do not match its count")
        reasons = Counter(
            each.data[OverrideData.REASON]
            for each in events
            if each.topic == "hooks.veto.overridden"
        )
        for request in self.requests:
            is_done = request.method == "override" and request.outcome is Outcome.OK
            if is_done and reasons[request.writes[0].id] != 1:
                raise Violation(f"an override has no event of its own: {request}")


def _versioned(version: int) -> dict[str, Any]:
    return {"name": VERSIONED, "keys": "unused/", "require": "true", "version": version}


def _id_of(event: Event) -> str:
    """Return the id of the write that an event stands for, if it is one of this workload."""
    if event.topic == "hooks.job.submitted" and event.data[JobData.QUEUE] == QUEUE:
        return str(event.data[JobData.NAME])
    is_ours = event.topic == TOPIC or (
        event.topic == WRITTEN and event.key in (*KEYS, *ODD_KEYS, ASK_KEY, "veto/handler")
    )
    return json.loads(event.data[VALUE_OR_PAYLOAD])["id"] if is_ours else ""


def _check_event(event: Event, state: VetoInputs) -> None:
    """Check deletes, which have no id, the jobs of nodes, and the reports of refusals."""
    if event.topic == DELETED and event.key in KEYS:
        for name in state.objections([[Write("delete", event.key)]]):
            raise Violation(f"the veto rule {name} forbids {event}")
    is_dead = event.topic == "hooks.job.dead" and event.data[JobData.QUEUE] == QUEUE
    if is_dead and any(f"{name}: {name}" in str(event.data) for name in RULES):
        raise Violation(f"a veto rule refused the job of a node: {event}")
    if event.topic == "hooks.veto.refused" and event.data[RefusalData.RULE] in RULES:
        name = event.data[RefusalData.RULE]
        operation = event.data[RefusalData.OPERATION]
        about = event.data[RefusalData.ABOUT]
        mode = event.data[RefusalData.MODE]
        if not state.enabled.get(name):
            raise Violation(f"a refusal by a veto rule that is not active: {event}")
        rule = RULES[name]
        if not rule.covers(Write(operation, about)) or mode != rule.table.get("mode", "enforce"):
            raise Violation(f"the veto rule {name} is reported wrongly: {event}")


def _check_writes(
    request: WriteRequest, logged: dict[str, Event], states: list[VetoInputs]
) -> None:
    """Compare a request with its events in the log."""
    found = [(write, logged[write.id]) for write in request.writes if write.id in logged]
    if found and request.outcome is Outcome.FAIL:
        raise Violation(f"a refused write was applied: {request}")
    if request.method in ("later", "schedule", "respond", "member"):  # no event follows at once
        return
    if request.outcome is Outcome.OK and len(found) != sum(bool(w.id) for w in request.branches[0]):
        raise Violation(f"an accepted write is missing: {request}")
    if not found or request.method == "override":
        return
    for write, event in found:
        if write.operation == "put" and event.data[WriteData.VALUE] != write.rewritten.value:
            raise Violation(f"a stored value differs from the transformed one: {event}")
    if request.branches[0][0].id:  # otherwise it begins with a delete, so its position is unknown
        before = states[found[0][1].revision - 1]
        for name in before.objections(request.branches):
            raise Violation(f"the veto rule {name} forbids {request}")


def _check_response(request: WriteRequest, states: list[VetoInputs]) -> None:
    """Check that a response is correct for one of the states while the request was in flight."""
    refusal = request.refusal
    if request.method == "override":
        if refusal is not None:
            raise Violation(f"an override was refused: {request}")
        return
    verdicts = [list(state.objections(request.branches)) for state in states]
    if request.outcome is Outcome.OK and all(verdicts):
        raise Violation(f"the veto rule {verdicts[0][0]} forbids {request}")
    if refusal is None:
        return
    if refusal.rule == "ask" and refusal.reason.startswith((*NO_VERDICT_REASONS, "it failed")):
        if any(write.subject == ASK_KEY for write in request.writes):
            return
    elif refusal.rule in ("code", "rewrite") and refusal.reason.startswith(NO_VERDICT_REASONS):
        if any(write.subject == CODE_KEY for write in request.writes):
            return
    elif any(refusal.rule in verdict for verdict in verdicts):
        reasons = ("flawed", "it failed") if refusal.rule == "code" else (refusal.rule, UNEVALUATED)
        if refusal.reason.startswith(reasons):
            return
    raise Violation(f"refused without cause: {request}; the rules said {verdicts}")


class VetoClient(LoopingClient[Vetoes]):
    """Changes the rules, or writes in one of many ways."""

    _has_rules = _has_group = False

    async def operate(self, client: TrioClient) -> None:
        if self.number == NUMBER_FROM:
            await self._change(client)
            return
        ways = (
            self._single, self._single, self._batch, self._txn, self._txn, self._series,
            self._race, self._rare, self._rare, self._ack, self._code,
        )  # fmt: skip
        for way in self.random.sample(ways, 2):
            await way(client)
        await trio.sleep(PAUSE_S)

    async def _change(self, client: TrioClient) -> None:
        random = self.random
        if not self._has_rules:
            for name in SET_RULES:
                if await self._set(client, name, "even") is not Outcome.OK:
                    return
            self._has_rules = True
            response = await self.call(
                "set version 1", self._call(client, "veto.set", _versioned(1))
            )
            if response.is_ok:
                raise Violation("a request set an older version of a veto rule")
        name = random.choice((*SET_RULES, CHANGING, CHANGING, "keep", "keep"))
        for what in random.choice(CHANGES):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write_against, client, name)
                if what == "set" or (name, what) == (CHANGING, "remove"):
                    await self._set(client, name, random.choice(("even", "odd")))
                else:
                    await self.call(f"{what} {name}", self._call(client, f"veto.{what}", name))
            if name == "keep":
                await self._send_single(client, self._draw("put", about=TARGETS[name].subject))

    async def _write_against(self, client: TrioClient, name: str) -> None:
        """Write what a rule forbids while it changes, so that the verdict may be outdated."""
        await trio.sleep(self.random.random() * self.world.options.latency_s[1])
        write = TARGETS[name]
        if write.operation == "put":
            write = write._replace(id=self._draw("put").id)
        await self._send_single(client, write)

    async def _set(self, client: TrioClient, name: str, flaw: str) -> Outcome:
        table = table_of(name, **forbidding(flaw, "many") if name == CHANGING else {})
        request = client.request("veto.set", [table], timeout=as_duration(self.timeout_ms()))
        return (await self.call(f"set {name} {flaw}", request)).outcome

    def _draw(self, *operations: str, about: str = "", flaws: Sequence[str] = FLAWS) -> Write:
        """Draw a new write. It has a flaw more often if `flaws` is not the default."""
        random, operation = self.random, self.random.choice(operations)
        if operation in ("put", "delete"):
            about = about or random.choice((*KEYS, "veto/a", CODE_KEY))
        else:
            about = QUEUE if operation == "job" else TOPIC
        if operation == "delete":
            return Write(operation, about if about in KEYS[:3] else random.choice(KEYS[:3]))
        self.workload.ids += 1
        if about == CODE_KEY:
            flaws = CODE_FLAWS
        flaw = random.choice(flaws) if random.random() < (0.35 if flaws is FLAWS else 0.65) else ""
        return Write(operation, about, f"w{self.workload.ids}", flaw)

    def _begin(self, way: str, *lines: list[Write]) -> WriteRequest:
        request = WriteRequest(way, list(lines), len(self.world.archive.events))
        self.workload.requests.append(request)
        return request

    def _end(self, request: WriteRequest, outcome: Outcome, refusal: Vetoed | None = None) -> None:
        request.last = len(self.world.archive.events)
        request.outcome, request.refusal = Outcome.FAIL if refusal else outcome, refusal

    async def _send(self, request: WriteRequest, call: Awaitable[Any]) -> Any:
        """Send a request, record its response, and return the result if there is one."""

        async def refusal_as_result() -> Any:
            try:
                return await call
            except Vetoed as refusal:
                return refusal

        response = await self.call(f"{request.method} {request.branches}", refusal_as_result())
        if response.error == "malformed":
            raise Violation(f"a valid request is called malformed: {request}")
        refusal = response.result if isinstance(response.result, Vetoed) else None
        self._end(request, response.outcome, refusal)
        return None if refusal else response.result

    def _call(self, client: TrioClient, name: str, *args: Any) -> Awaitable[Any]:
        return client.request(name, list(args), timeout=as_duration(self.timeout_ms()))

    async def _send_single(self, client: TrioClient, write: Write, way: str = "single") -> None:
        effect = write.effect
        await self._send(
            self._begin(way, [write]), self._call(client, effect.name, *effect.arguments)
        )

    async def _single(self, client: TrioClient) -> None:
        await self._send_single(client, self._draw("put", "put", "delete", "publish", "job"))

    async def _code(self, client: TrioClient) -> None:
        """Write against the rules that call functions, and the one that asks a responder."""
        asked = self._draw("put", about=ASK_KEY, flaws=("asked",))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_single, client, self._draw("put", about=CODE_KEY))
            nursery.start_soon(self._send_single, client, asked)

    async def _race(self, client: TrioClient) -> None:
        """Delete a key and create it again through another connection, whose node may lag."""
        key = self.random.choice(KEYS[:3])
        async with self.world.open_client(self.number, self.random) as other:
            await self._send_single(other, self._draw("put", about=key))
            await self._send_single(client, Write("delete", key))
            await self._send_single(other, self._draw("put", about=key))

    def _draw_writes(self, *operations: str) -> list[Write]:
        """Return a few writes, often of one key."""
        key = self.random.choice((*KEYS[:3], "", "", ""))
        return [self._draw(*operations, about=key) for _ in range(self.random.randint(1, 3))]

    async def _batch(self, client: TrioClient) -> None:
        if self.random.random() < 0.3:
            line = self._draw_writes("publish")
            call = self._call(client, "publish_batch", [list(w.effect.arguments) for w in line])
        else:
            line = self._draw_writes("put", "put", "delete")
            call = self._call(client, "batch", effects.items(write.effect for write in line))
        await self._send(self._begin("batch", line), call)

    async def _txn(self, client: TrioClient) -> None:
        """Send a transaction with a constant comparison, so that the taken branch is known."""
        operations = ("put", "put", "delete", "publish", "job")
        taken = self._draw_writes(*operations)
        other = self._draw_writes(*operations)[: self.random.randint(0, 1)]
        holds = self.random.random() < 0.5
        branches = [[w.effect for w in line] for line in (taken, other)][:: 1 if holds else -1]
        txn = effects.txn([effects.compare("veto/absent", "exists", "=", not holds)], *branches)
        await self._send(
            self._begin("txn", taken, other), self._call(client, "txn", *txn.arguments)
        )

    async def _series(self, client: TrioClient) -> None:
        """Send several requests together. A retried series counts its warnings again."""
        operation, key = self.random.choice(("put", "publish")), self.random.choice((*KEYS[:4], ""))
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                write = self._draw(operation, about=key, flaws=FLAWS[:-2])
                nursery.start_soon(self._send_single, client, write, "series")

    async def _rare(self, client: TrioClient) -> None:
        """Send one of the less common kinds of request, or trigger the handler that writes."""
        way = self.random.choice(
            ("override", "later", "schedule", "respond", "respond", "member", "odd key", "handler")
        )
        write = self._draw("publish", flaws=("many", "many", "warn"))
        if way == "override":
            write = self._draw("put", "publish")._replace(flaw="many")
            await self._send_single(client.breaking_glass(write.id), write, way)
        elif way == "later":
            call = self._call(
                client, "publish_later", TOPIC, None, write.value, None, None, None, 9
            )
            await self._send(self._begin(way, [write]), call)
        elif way == "schedule":
            arguments = "veto", {"when": "1000h"}, [write.effect.to_wire()]
            await self._send(
                self._begin(way, [write]), self._call(client, "schedule.add", *arguments)
            )
        elif way == "respond":
            await self._respond(client)
        elif way == "member":
            await self._member(client)
        elif way == "odd key":
            await self._send_single(client, self._draw("put", about=self.random.choice(ODD_KEYS)))
        else:
            await self.call(
                "trigger", client.publish(TRIGGER, b"", timeout=as_duration(self.timeout_ms()))
            )

    async def _respond(self, client: TrioClient) -> None:
        write = self._draw("publish")
        call = self._call(client, "emit", TOPIC, None, write.value, None, None, None, 2_000)
        if request_id := await self._send(self._begin("emit", [write]), call):
            reply = self._draw("respond", flaws=("many",))
            request = self._begin("respond", [reply])
            call = self._call(client, "respond", request_id, reply.value)
            if await self._send(request, call) is False:
                request.outcome = Outcome.FAIL  # too late, so no rule was evaluated

    async def _member(self, client: TrioClient) -> None:
        """Add an unknown member. A rejection means that the request passed the veto rule."""

        async def add() -> object:
            try:
                return await self._call(client, "member.add", "veto", "veto:1")
            except DefiniteError as error:
                if error.kind != "rejected":
                    raise
                return error.code

        await self._send(self._begin("member", [Write("member", "veto")]), add())

    async def _ack(self, client: TrioClient) -> None:
        """Acknowledge a few events in one request, each with its own effects."""
        member = f"m{self.number}"

        async def fetch() -> Any:
            if not self._has_group:
                await client.group(GROUP).create(WORK, start="earliest", mode="competing")
                self._has_group = True
            await self._call(client, "publish_batch", [[WORK, None, b""]] * 2)
            await self._call(client, "group.join", GROUP, member, 5_000)
            return await self._call(client, "group.fetch", GROUP, member, 2, 1_000)

        token, _, leased, *_ = (await self.call("fetch", fetch())).result or (0, 0, [])
        if not leased:
            return
        requests = {
            event[0]: self._begin(
                "ack", self._draw_writes("put", "put", "delete", "publish", "job")
            )
            for _, event in leased
        }
        settlements = [[revision, token, "ack", None] for revision in requests]
        units = [[at, [w.effect.to_wire() for w in each.writes]] for at, each in requests.items()]
        settle = self._call(client, "group.settle", GROUP, member, settlements, units)
        response = await self.call(f"ack {list(requests.values())}", settle)
        failed = {revision: (code, detail) for revision, code, detail in response.result or ()}
        for revision, request in requests.items():
            request.event = revision
            code, detail = failed.get(revision, ("", ""))
            refusal = Vetoed(*detail.split(": ", 1)) if code == "vetoed" else None
            self._end(request, Outcome.FAIL if code else response.outcome, refusal)
