"""Build the map of an application: a graph of its topics, prefixes, hooks, queues and workflows.

The definitions of hooks say what each one reads. Nothing declares what a hook writes, so that comes
from the newest events of the log (the *window*): each event records the hook or job that wrote it
as its *source*. The same events give the counts and rates. The `Viewer` hides what the caller may
not read.

Calls, timers and the changes for hooks on keys are *addressed* events. They go to one handler,
whose consumer group is the first item of their data.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import apsw
import msgpack

from cluster.core.machine.access.grants import Need
from cluster.core.server.caller import Caller
from cluster.core.server.reads import read_in_thread
from cluster.core.system.findings import format_seconds
from cluster.core.system.terminal import count_of
from cluster.features.handlers import requests
from cluster.features.handlers.views.graph import Edge, Graph, Tally, Vertex, to_mermaid
from cluster.features.handlers.views.viewer import SUBMITTED, Viewer
from cluster.features.handlers.views.workflows import Workflows, find_workflows, signal_vertices
from cluster.features.stuck.reports import lacks_worker, stuck_timers_text
from cluster.features.workflows.recent_signals import RecentSignal, RecentSignals
from hooks.configuration.definition import HandlerDefinition, handler_of
from hooks.control.counts import stored_counts
from hooks.control.group_state import FAILED, SKIPPED
from hooks.control.known_handlers import unknown_handler
from pubsub import log
from pubsub.group_state import job_tables
from pubsub.lookup import EventLookup
from pubsub.pattern_index import PatternIndex
from tremula.events import addressing, sources
from tremula.events.event import CarrierData, Event, FailedData, GroupData, JobData, expand_meta
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import is_reserved, split_patterns
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import MAP_EVENTS_MAX, MAP_NODES_MAX, VIEW_BYTES_MAX
from tremula.protocol import prefix_range
from tremula.runtime.api.delivery import to_delivery
from tremula.values.arguments import is_count

if TYPE_CHECKING:
    from cluster.core.node.node import Node

Row = dict[str, Any]

_RATE_MS: Final = 60_000
# A key up to and including its first separator, not counting one at its very start.
_FIRST_SEGMENT: Final = re.compile(r"(?s).[^/#:]*.?")
_ADDRESSED_KINDS: Final = {
    addressing.CALLED: "call", addressing.TIMER_FIRED: "timer", KEY_CHANGED: "change",
}  # fmt: skip
_OUTPUT_KINDS: Final = {"topic": "publish", "keys": "write", "queue": "submit"}


async def read(node: Node, caller: Caller, handler: str | None, workflows: bool | None) -> object:
    """Serve `hooks.map`."""
    listed = await requests.list_(
        node, caller, omit_quiet=handler is None, after=None, limit=MAP_NODES_MAX, search=handler
    )
    handlers = {row["handler"]: row for row in listed if handler in (None, row["handler"])}
    if handler is not None and not handlers:
        return unknown_handler(handler, (row["handler"] for row in listed))
    grants = caller.authorizer.admitted.grants
    now_ms = node.wall_ms()
    signals = list(node.machine.states[RecentSignals]) if workflows else None
    return await read_in_thread(
        node, lambda state: _build(state, Viewer(state, grants), handlers, handler, signals, now_ms)
    )


def _build(
    state: apsw.Connection,
    viewer: Viewer,
    handlers: dict[str, Row],
    only: str | None,
    signals: list[RecentSignal] | None,
    now_ms: int,
) -> Row:
    """Build the response. If `signals` is None, workflows are drawn like other jobs."""
    window = log.newest(state, MAP_EVENTS_MAX, VIEW_BYTES_MAX)
    oldest = window[0][0] if window else None
    rate_ms = _RATE_MS
    if oldest is not None and oldest.revision > log.first_revision(state):
        rate_ms = max(1, min(rate_ms, now_ms - oldest.wall_ms))
        signals = signals and [each for each in signals if each.revision >= oldest.revision]
    definitions = viewer.definitions(handlers)
    workflows: Workflows = {}
    if signals is not None:
        workflows = find_workflows(state, viewer, definitions.values(), signals)
    builder = _Builder(state, viewer, definitions, workflows)
    builder.count(window, now_ms - rate_ms)
    builder.count_signals(signals or [], now_ms - rate_ms)
    builder.add_pending_timers()
    graph = builder.graph
    vertices, edges, omitted = graph.select(only)
    skipped = Counter(
        event.data[FailedData.HANDLER]
        for event, _ in window
        if event.topic == FAILED
        and event.data[FailedData.VERDICT] == SKIPPED
        and event.wall_ms >= now_ms - rate_ms
    )
    handlers = {
        name: {**row, "problem": "; ".join(_problems(row, skipped[name])) or None}
        for name, row in handlers.items()
    }

    def counts(tally: Tally) -> Row:
        return {"count": tally.total, "rate": round(tally.recent * 1000 / rate_ms, 2)}

    return {
        "nodes": [
            _describe(state, each, handlers) | counts(graph.vertices[each]) for each in vertices
        ],
        "edges": [
            {"source": each.source.id, "target": each.target.id, "kind": each.kind}
            | counts(graph.edges[each])
            for each in edges
        ],
        "events": len(window),
        "from_ms": None if oldest is None else oldest.wall_ms,
        "omitted": omitted,
        "mermaid": to_mermaid(vertices, edges),
    }


def _problems(handler: Row, skipped: int) -> Iterator[str]:
    """Yield a handler's problems. `skipped` counts recent failures that left no dead letter."""
    if lacks_worker(handler):
        yield "no worker runs it"
    elif handler["state"] == "enabled" and "stalled_ms" in handler:
        yield f"its oldest event has waited for {format_seconds(handler['stalled_ms'] / 1000)}"
    if "stuck_timers" in handler:
        yield stuck_timers_text(handler)
    if skipped:
        yield f"{count_of(skipped, 'recent failure')} without a dead letter"
    if handler["problem"]:
        yield handler["problem"]


def _describe(state: apsw.Connection, vertex: Vertex, handlers: dict[str, Row]) -> Row:
    status = handlers.get(vertex.handler or "", {})
    if vertex.kind == "queue":
        status = stored_counts(state, [QUEUE_PREFIX + vertex.name])._asdict()
        status["lag"] = job_tables.count_due(state, vertex.name)
    return {
        "id": vertex.id,
        "kind": vertex.kind,
        "name": vertex.label,
        "handler": vertex.handler,
        "lag": status.get("lag", 0),
        "dead_letters": status.get("dead_letters_held", 0),
        "state": status.get("state"),
        "problem": status.get("problem"),
    }


class _Flow(NamedTuple):
    """What the map needs of an event. Events with the same flow are counted together."""

    writer: Vertex | None
    targets: tuple[Vertex, ...]
    job: str | None = None  # the name of a submitted job
    kind: str | None = None  # "call", "timer" or "change", for an addressed event
    recipient: str | None = None  # the handler to which it is addressed


class _Builder:
    """Builds the graph that one caller may see."""

    def __init__(
        self,
        state: apsw.Connection,
        viewer: Viewer,
        definitions: dict[str, HandlerDefinition],
        workflows: Workflows,
    ) -> None:
        self.graph = Graph()
        self._state = state
        self._viewer = viewer
        self._definitions = definitions
        self._workflows = workflows
        self._lookup = EventLookup()
        self._events: dict[int, Event | None] = {}
        self._inputs: defaultdict[Vertex, list[Edge]] = defaultdict(list)  # by their source
        for (queue, _), workflow in workflows.items():
            self.graph.declare(Edge(Vertex("queue", queue), workflow, "job"))
        runners = {each.runner for each in workflows.values()}
        for definition in definitions.values():
            if definition.name in runners:
                continue
            for edge in _declared_edges(definition):
                self.graph.declare(edge)
                self._inputs[edge.source].append(edge)
        query = "SELECT name FROM consumer_groups WHERE name >= ? AND name < ? ORDER BY 1 LIMIT ?"
        for (group,) in state.execute(query, (*prefix_range(QUEUE_PREFIX), MAP_NODES_MAX)):
            queue = group.removeprefix(QUEUE_PREFIX)
            if viewer.sees_queue(queue) and job_tables.is_queue(state, group):
                self.graph.declared[Vertex("queue", queue)] = None
        self._prefixes = [each for each in self._inputs if each.kind == "keys"]
        patterns = PatternIndex[Vertex]()
        for vertex in self._inputs:
            if vertex.kind == "topic":
                patterns.add(vertex.name, vertex)
        self._topic_vertices = cache(partial(_topic_vertices, patterns))

    def count(self, window: list[tuple[Event, str | None]], recent_from_ms: int) -> None:
        """Add events with their sources, oldest first."""
        flows: defaultdict[_Flow, Tally] = defaultdict(Tally)
        for event, source in window:
            self._events[event.revision] = event
            if flow := self._flow_of(event, source):
                tally = flows[flow]
                tally.total += 1
                if event.wall_ms >= recent_from_ms:
                    tally.recent += 1
        for flow, tally in flows.items():
            for target in flow.targets:
                self._add(flow, target, tally)

    def count_signals(self, signals: list[RecentSignal], recent_from_ms: int) -> None:
        for signal, vertex, workflow in signal_vertices(self._viewer, self._workflows, signals):
            tally = Tally(total=1, recent=int(signal.wall_ms >= recent_from_ms))
            self.graph.declared[vertex] = None
            self.graph.vertices[vertex].add(tally)
            self.graph.edges[Edge(vertex, workflow, "signal")].add(tally)
            if writer := self._writer_of(signal.source, signal.causation_id):
                self.graph.edges[Edge(writer, vertex, "signal")].add(tally)

    def add_pending_timers(self) -> None:
        """Add an edge for the newest timer of each function, which has no event until it fires."""
        rows = self._state.execute(
            "SELECT pattern, event FROM timer_owners AS o CROSS JOIN delayed_events AS d"
            " ON d.id = (SELECT max(id) FROM timers WHERE owner = o.id) LIMIT ?",
            (MAP_NODES_MAX,),
        )
        for pattern, packed in rows:
            _, meta = msgpack.unpackb(packed, strict_map_key=False)
            writer = self._writer_of(sources.in_meta(meta), expand_meta(meta)[2])
            topic = Vertex("topic", pattern)
            if writer is not None and topic in self._inputs:
                self.graph.edges.setdefault(Edge(writer, topic, "timer"), Tally())

    def _add(self, flow: _Flow, target: Vertex, tally: Tally) -> None:
        """Count a flow's events on the edge into `target`, and on the edges to its readers."""
        graph = self.graph
        if flow.kind != "change":  # its write has been counted
            graph.vertices[target].add(tally)
        if target.kind == "queue" and (target.name, flow.job) in self._workflows:
            workflow = self._workflows[target.name, flow.job or ""]
            graph.vertices[workflow].add(tally)
            graph.edges[Edge(target, workflow, "job")].add(tally)
            if flow.writer is not None:
                graph.edges[Edge(flow.writer, workflow, "start")].add(tally)
            return
        if flow.writer is not None:
            kind = flow.kind or _OUTPUT_KINDS[target.kind]
            graph.edges[Edge(flow.writer, target, kind)].add(tally)
        for edge in self._inputs.get(target, ()):
            definition = self._definitions[edge.target.name]
            if flow.recipient is not None:
                is_delivered = flow.recipient == definition.name
            elif edge.kind == "job":
                is_delivered = definition.job is None or definition.job.matches(flow.job or "")
            else:
                is_delivered = edge.kind == "event"
            if is_delivered:
                graph.edges[edge._replace(kind=flow.kind or edge.kind)].add(tally)
                graph.vertices[edge.target].add(tally)

    def _flow_of(self, event: Event, source: str | None) -> _Flow | None:
        """Return who wrote an event and where it went, or None if the caller may not see it."""
        if event.topic in _ADDRESSED_KINDS:
            return self._addressed_flow(event, source)
        if not (self._viewer.is_observer or self._viewer.may_read(event)):
            return None
        writer = self._writer_of(source, event.causation_id)
        targets = self._topic_vertices(to_delivery(event).topic)
        if event.topic == SUBMITTED:
            queue = event.data[JobData.QUEUE]
            name = event.data[JobData.NAME]
            if (queue, name) in self._workflows and (source or "").startswith(sources.GROUP):
                writer = self._trigger_of(event)
            return _Flow(writer, (*targets, Vertex("queue", queue)), job=name)
        if event.topic in addressing.KEY_CHANGES:
            targets += self._key_vertices(event.key or "")
        return _Flow(writer, targets)

    def _addressed_flow(self, event: Event, source: str | None) -> _Flow | None:
        definition = self._definitions.get(handler_of(event.data[GroupData.GROUP]) or "")
        if definition is None:
            return None
        flow = partial(_Flow, kind=_ADDRESSED_KINDS[event.topic], recipient=definition.name)
        if event.topic == KEY_CHANGED:
            return flow(None, (Vertex("keys", definition.keys or ""),))
        own = split_patterns(definition.pattern.text)
        targets = (
            each for each in self._topic_vertices(event.data[CarrierData.TOPIC]) if each.name in own
        )
        return flow(self._writer_of(source, event.causation_id), tuple(targets))

    def _key_vertices(self, key: str) -> tuple[Vertex, ...]:
        """Return the prefixes of hooks that a key has, or else its first segment."""
        found = tuple(each for each in self._prefixes if key.startswith(each.name))
        if any(each.name for each in found) or not self._viewer.allows(Need("keys.read", key)):
            return found
        segment = _FIRST_SEGMENT.match(key)
        return (*found, Vertex("keys", segment[0])) if segment else found

    def _trigger_of(self, submission: Event) -> Vertex | None:
        """Return the topic of the event for which a consumer has started a run, as `on` does."""
        cause = self._event_at(submission.causation_id)
        if cause is None or not (self._viewer.is_observer or self._viewer.may_read(cause)):
            return None
        topics = self._topic_vertices(cause.topic)
        return topics[-1] if topics else None

    def _writer_of(self, source: str | None, causation_id: object) -> Vertex | None:
        """Return the hook, workflow or queue that an event's source names, if it is visible.

        For a group of functions, the topic of the causing event shows which function wrote it.
        """
        kind, _, name = (source or "").partition(":")
        if kind == "job":
            queue, _, job = name.partition("/")
            vertex = self._workflows.get((queue, job), Vertex("queue", queue))
            return vertex if vertex in self.graph.declared else None
        definition = self._definitions.get(name)
        if definition is None or source != sources.of_hook(name):
            return None
        if definition.functions is None:
            return Vertex("hook", name)
        cause = self._event_at(causation_id)
        resolved = cause and addressing.resolve(cause, self._event_at)
        function = definition.function_of(to_delivery(resolved.event).topic) if resolved else None
        return Vertex("hook", name, function or "")

    def _event_at(self, revision: object) -> Event | None:
        """Return an event of the window, or an older one while the budget lasts."""
        if not (isinstance(revision, int) and is_count(revision)):
            return None
        if revision not in self._events and self._lookup.loaded_bytes < VIEW_BYTES_MAX:
            self._events[revision] = self._lookup.event_at(self._state, revision)
        return self._events.get(revision)


def _declared_edges(definition: HandlerDefinition) -> Iterator[Edge]:
    hook = Vertex("hook", definition.name)
    queue = Vertex("queue", definition.queue or "")
    if definition.keys is not None:
        yield Edge(Vertex("keys", definition.keys), hook, "change")
    elif not definition.gets_events:
        yield Edge(queue, hook, "job")
    else:
        functions = {} if definition.functions is None else definition.functions.by_name
        for pattern in split_patterns(definition.pattern.text):
            function = hook._replace(part=functions.get(pattern, ""))
            yield Edge(Vertex("topic", pattern), function, "event")
    if definition.submits_jobs:
        yield Edge(hook, queue, "submit")


def _topic_vertices(patterns: PatternIndex[Vertex], topic: str) -> tuple[Vertex, ...]:
    """Return the patterns of hooks that match a topic, or else the topic itself."""
    found = tuple(patterns.matching(topic))
    if is_reserved(topic) or any(each.name != ">" for each in found):
        return found
    return (*found, Vertex("topic", topic))
