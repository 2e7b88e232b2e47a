"""The graph of a map: its counts, its size limits, and its Mermaid text. Pure code, no I/O.

The map shows how events flow through an application (application_map.py). A vertex is a topic, a
key prefix, a hook, a queue, a workflow or a signal. A `Tally` counts the events that have passed a
vertex or an edge.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from tremula.limits.events import MAP_NODES_MAX, MAP_OUTPUTS_MAX

_SHAPES: Final = {
    "topic": '(["{}"])', "keys": '[("{}")]', "hook": '["{}"]', "queue": '[["{}"]]',
    "workflow": '[/"{}"/]', "signal": '>"{}"]',
}  # fmt: skip
_NEEDS_ESCAPE: Final = re.compile(
    r"""
    [^\w ./-]
    | (?<![^\W_])_          # Mermaid 11 reads Markdown, in which this begins emphasis,
    | (?<=www)\.            # a link,
    | ^- | \.(?=[ ]|$)      # a list or a rule
    | ^[ ] | [ ]$           # these would be trimmed
    | (?<=direction)[ ]     # "direction LR" is a statement, even within quotes
    """,
    re.VERBOSE | re.IGNORECASE,
)


class Vertex(NamedTuple):
    kind: str
    name: str  # QUEUE/NAME for a workflow, and for its signals
    part: str = ""  # the function of a `HookGroup`, or the name of a signal
    runner: str | None = None  # the handler of a workflow that runs on nodes

    @property
    def id(self) -> str:
        return f"{self.kind}:{self.name}" + (self.part and f"/{self.part}")

    @property
    def label(self) -> str:
        if self.kind == "signal":
            return self.part or "any signal"
        return f"{self.name}.{self.part}" if self.part else self.name or "all keys"

    @property
    def handler(self) -> str | None:
        return self.name if self.kind == "hook" else self.runner


class Edge(NamedTuple):
    source: Vertex
    target: Vertex
    kind: str


@dataclass(slots=True)
class Tally:
    total: int = 0
    recent: int = 0  # those that count for the rate

    def add(self, other: Tally) -> None:
        self.total += other.total
        self.recent += other.recent


class Graph:
    """The vertices and edges that definitions declare, and those that events add."""

    def __init__(self) -> None:
        self.declared: dict[Vertex, None] = {}
        self.vertices: defaultdict[Vertex, Tally] = defaultdict(Tally)
        self.edges: defaultdict[Edge, Tally] = defaultdict(Tally)

    def declare(self, edge: Edge) -> None:
        self.declared |= {edge.source: None, edge.target: None}
        self.edges[edge] = Tally()

    def select(self, handler: str | None) -> tuple[list[Vertex], list[Edge], int]:
        """Return the vertices and the edges to show, and the number of omitted vertices.

        With `handler`, only its own edges are shown. Declared vertices are preferred, and then
        those of the busiest edges. An edge without events is dropped if another between the same
        vertices has some.
        """
        used = {edge[:2] for edge, tally in self.edges.items() if tally.total}
        edges = [each for each in self.edges if self.edges[each].total or each[:2] not in used]
        if handler is not None:
            edges = [e for e in edges if handler in (e.source.handler, e.target.handler)]
        edges.sort(key=lambda each: -self.edges[each].total)
        ranked = dict(self.declared) if handler is None else {}
        every = {*ranked, *(vertex for edge in edges for vertex in edge[:2])}
        outputs: Counter[Vertex] = Counter()
        for source, target, _ in edges:
            if target not in self.declared:
                outputs[source] += 1
            if target in self.declared or outputs[source] <= MAP_OUTPUTS_MAX:
                ranked |= {source: None, target: None}
        shown = set([*ranked][:MAP_NODES_MAX])
        edges = [each for each in edges if each.source in shown and each.target in shown]
        return sorted(shown), sorted(edges), len(every) - len(shown)


def to_mermaid(vertices: Iterable[Vertex], edges: Iterable[Edge]) -> str:
    """Return a flowchart. It has no counts, so that it changes only with the application."""
    names = {vertex: f"n{number}" for number, vertex in enumerate(vertices)}
    lines = ["flowchart LR"]
    for vertex, name in names.items():
        label = _NEEDS_ESCAPE.sub(lambda found: f"#{ord(found[0])};", vertex.label)
        lines.append(f"    {name}{_SHAPES[vertex.kind].format(label)}")
    lines += (f'    {names[each.source]} -->|"{each.kind}"| {names[each.target]}' for each in edges)
    return "\n".join(lines)
