"""The trace of a run: a hash over all of it, and the moments that are kept for display.

A *moment* is one `TraceEntry`. Equal runs have equal hashes, in any process. `columns` formats the
last moments as a table, and timeline.py renders all of them as a page, with the intervals that
`spans` finds. `spans` parses the texts of moments as follows; `who` is a node unless stated
otherwise:

- Text that begins with one of `DEATHS`: the node is dead until text that begins with "start".
- An election's "leads term N": the node leads until any node leads a newer term, until its own
  death or next election, or until `until_s`. It may have considered itself the leader for longer.
- A fault lasts until `until_s`.
- A client's "X" and its next text that begins with X: one operation, whose outcome is the rest of
  that text.
"""

import hashlib
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

Style = Literal["dead", "leads", "fault", "ok", "failed", "unknown"]
Kind = Literal["message", "fault", "election", "commit", "client", "node", "log", "world"]

LINE_WIDTH = 160
TIME_WIDTH = 11  # width of the time column, with two spaces
COLUMN_WIDTHS = (16, 26)  # narrowest and widest

DEATHS = (
    "kill -9", "power loss", "power cut", "dies", "stops", "SIGTERM", "is wiped", "ends by itself",
)  # fmt: skip

_LEADS = re.compile(r"leads term (\d+)")


class TraceEntry(NamedTuple):
    """One trace entry: an action of a node, a client, the links or the world."""

    now_s: float
    who: str
    kind: Kind
    what: str
    to: str | None = None
    """The recipient of a message."""
    until_s: float | None = None
    """When the message arrives, or the fault or operation ends, if that is known.

    Infinity means that a fault outlasts the run. A message with None never arrives.
    """


class TimelineSpan(NamedTuple):
    """An interval in the lane of `who`."""

    who: str
    style: Style
    begin_s: float
    end_s: float
    what: str


class Trace:
    """The hash of a run's moments and sent bytes, and its last `kept` moments (None keeps all).

    Moments of the kind "message" are only for display, so keeping them does not change the
    fingerprint. Senders check `keeps_messages` before they add one.
    """

    def __init__(self, kept: int | None = 400) -> None:
        self.entries: deque[TraceEntry] = deque(maxlen=kept)
        self.keeps_messages = False
        self.is_over = False  # the teardown of the run is not recorded
        self._hash = hashlib.blake2b(digest_size=16)

    @property
    def fingerprint(self) -> str:
        """The hash of the run so far, in hex."""
        return self._hash.hexdigest()

    def add_bytes(self, data: bytes) -> None:
        """Include bytes that a host has sent in the fingerprint."""
        if not self.is_over:
            self._hash.update(data)

    def add(
        self,
        now_s: float,
        who: str,
        kind: Kind,
        what: str,
        to: str | None = None,
        until_s: float | None = None,
    ) -> None:
        """Record a moment. A run has tens of thousands, so this must take at most 2 µs."""
        if self.is_over:
            return
        self.entries.append(TraceEntry(now_s, who, kind, what, to, until_s))
        if kind != "message":
            # repr() of a tuple costs 50% more, and batching lines saves nothing.
            self._hash.update(
                f"{now_s!r} {who} {kind} {what} {to} {until_s}\n".encode(errors="backslashreplace")
            )


def kind_of(who: str, what: str, is_node: bool) -> Kind:
    """Infer the kind of a moment from its text."""
    if is_node:
        begins = what.partition(" ")[0]
        return "election" if begins == "leads" else "commit" if begins == "apply" else "node"
    if who == "fault":
        return "fault"
    return "client" if who.startswith(("client-", "operator")) else "world"


def columns(moments: Iterable[TraceEntry], nodes: Sequence[str]) -> list[str]:
    """Format one line per moment: its time, a column for the world, and one for each node.

    Columns get narrower with more nodes, and text that does not fit is truncated.
    """
    narrowest, widest = COLUMN_WIDTHS
    width = max(narrowest, min(widest, (LINE_WIDTH - TIME_WIDTH) // (len(nodes) + 1)))
    column_of = {name: number for number, name in enumerate(nodes, 1)}
    headers = "".join(f"{name:<{width}}" for name in ("world", *nodes))
    lines = [f"{'time':>{TIME_WIDTH - 2}}  {headers}".rstrip()]
    for moment in moments:
        column = column_of.get(moment.who, 0)
        what = moment.what if moment.to is None else f"→ {moment.to} {moment.what}"
        what = " ".join((what if column else f"{moment.who}: {what}").split())
        cell = what if len(what) < width else f"{what[: width - 2]}…"
        lines.append(f"{moment.now_s:{TIME_WIDTH - 2}.4f}  {' ' * width * column}{cell}")
    return lines


def spans(moments: Sequence[TraceEntry], nodes: Sequence[str], end_s: float) -> list[TimelineSpan]:
    """Find all intervals. Those that are still open end at `end_s`."""
    return [
        *_downtimes(moments, nodes, end_s),
        *_leaderships(moments, nodes, end_s),
        *_faults(moments, end_s),
        *_operations(moments, nodes, end_s),
    ]


def _downtimes(
    moments: Sequence[TraceEntry], nodes: Sequence[str], end_s: float
) -> Iterator[TimelineSpan]:
    dead: dict[str, TraceEntry] = {}
    seen: set[str] = set()
    for moment in moments:
        if _dies(moment, nodes):
            dead.setdefault(moment.who, moment)
        if _starts(moment, nodes):
            died = dead.pop(moment.who, None)
            if died is not None:
                yield TimelineSpan(moment.who, "dead", died.now_s, moment.now_s, died.what)
            elif moment.who not in seen and moment.now_s > moments[0].now_s:
                yield TimelineSpan(
                    moment.who, "dead", moments[0].now_s, moment.now_s, "not started"
                )
        seen.add(moment.who)
    for name, died in dead.items():
        yield TimelineSpan(name, "dead", died.now_s, end_s, died.what)


def _dies(moment: TraceEntry, nodes: Sequence[str]) -> bool:
    is_death = moment.kind in ("fault", "node", "world") and moment.what.startswith(DEATHS)
    return is_death and moment.who in nodes


def _starts(moment: TraceEntry, nodes: Sequence[str]) -> bool:
    return (
        moment.kind in ("fault", "node") and moment.who in nodes and moment.what.startswith("start")
    )


def _leaderships(
    moments: Sequence[TraceEntry], nodes: Sequence[str], end_s: float
) -> Iterator[TimelineSpan]:
    """Yield the leaderships. They can overlap if a node leads an older term than a known one."""
    leading: dict[str, tuple[int, TraceEntry]] = {}
    for moment in moments:
        found = _LEADS.search(moment.what) if moment.kind == "election" else None
        term = int(found[1]) if found else None
        ended = [moment.who] if moment.kind == "election" or _dies(moment, nodes) else []
        if term is not None:
            ended += [name for name, (older, _) in leading.items() if older < term]
        for name in ended:
            if name in leading:
                yield _leadership(*leading.pop(name), moment.now_s)
        if term is not None:
            leading[moment.who] = (term, moment)
    for term, began in leading.values():
        yield _leadership(term, began, end_s)


def _leadership(term: int, began: TraceEntry, end_s: float) -> TimelineSpan:
    end_s = end_s if began.until_s is None else min(began.until_s, end_s)
    return TimelineSpan(began.who, "leads", began.now_s, end_s, f"leads term {term}")


def _faults(moments: Sequence[TraceEntry], end_s: float) -> Iterator[TimelineSpan]:
    """Yield the faults whose end is known. The others stay single moments."""
    for moment in moments:
        if moment.kind == "fault" and moment.until_s is not None:
            yield TimelineSpan(
                moment.who, "fault", moment.now_s, min(moment.until_s, end_s), moment.what
            )


def _operations(
    moments: Sequence[TraceEntry], nodes: Sequence[str], end_s: float
) -> Iterator[TimelineSpan]:
    """Yield the operations of clients. A node's response is a moment in the node's lane."""
    pending: dict[tuple[str, str], TraceEntry] = {}
    verbs: set[str] = set()  # first words of operations, as opposed to remarks
    for moment in moments:
        if moment.kind != "client" or moment.who in nodes:
            continue
        if moment.until_s is not None:
            end = min(moment.until_s, end_s)
            yield TimelineSpan(moment.who, _outcome(moment.what), moment.now_s, end, moment.what)
            continue
        words = moment.what.split()
        beginnings = ((moment.who, " ".join(words[:n])) for n in range(len(words) - 1, 0, -1))
        begun = next((beginning for beginning in beginnings if beginning in pending), None)
        if begun is None:
            pending[moment.who, " ".join(words)] = moment
        else:
            verbs.add(words[0])
            outcome = _outcome(" ".join(words).removeprefix(begun[1]))
            yield TimelineSpan(
                moment.who, outcome, pending.pop(begun).now_s, moment.now_s, moment.what
            )
    for (who, what), moment in pending.items():
        if what.partition(" ")[0] in verbs:
            yield TimelineSpan(who, "unknown", moment.now_s, end_s, f"{what} (no answer)")


def _outcome(text: str) -> Style:
    words = text.lower().split()
    if any(word.startswith(("fail", "refused", "reject")) for word in words):
        return "failed"
    unknown = any(word in ("info", "unknown", "timeout", "open") for word in words)
    return "unknown" if unknown else "ok"
