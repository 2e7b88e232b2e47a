"""Render the results of `./dev bench measurements` for the manual and the README."""

import json
from collections.abc import Callable
from functools import partial
from typing import Any

from benchmarks.measurements.parts import PARTS
from benchmarks.measurements.results import RESULTS
from docs.tools.tables import table

# The README's rows: a label, and the part, name and peer of its figure.
HEADLINES = (
    (
        "A transaction: four reads, two writes",
        "orders",
        "on three nodes, local reads",
        "PostgreSQL",
    ),
    ("Exact totals of 1,000 keys", "restate", "exact totals of 1,000 keys", "Restate"),
    ("Empty jobs in two processes", "jobs", "empty jobs in two worker processes", "Celery"),
    ("Puts, 64 in flight", "etcd", "put, 64 in flight on 8 connections", "etcd"),
    ("Puts, one at a time", "etcd", "put, sequential", "etcd"),
    ("Puts, 100 per request", "etcd", "put, 100 per request, 16 in flight", "etcd"),
    (
        "Puts through the etcd port",
        "etcd-port",
        "Put, 64 in flight, with grpc-go's headers",
        "etcd",
    ),
    ("Publishing, 64 in flight", "nats", "publish, 64 in flight on 8 connections", "NATS"),
)


def _load() -> dict[str, Any]:
    return dict(json.loads(RESULTS.read_text()))


def _number(value: float) -> str:
    """Round to three significant digits, but keep all digits before the decimal point."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"


def _quantity(value: float | None, unit: str) -> str:
    if value is None:
        return "fails"
    separator = "" if unit.startswith(("/", "%")) else " "
    return f"{_number(value)}{separator}{unit}".strip()


def _ratio(figure: dict[str, Any]) -> str:
    ratio = figure["ratio"]
    return "" if ratio is None else f"{ratio:.{2 if ratio < 10 else 1}f}"


def render_setup() -> str:
    results = _load()
    fsyncs_ms = [part["fsync_ms"] for part in results["parts"].values()]
    fsync = "An fsync", f"{min(fsyncs_ms):.2f} to {max(fsyncs_ms):.2f} ms"
    return table(("", ""), [*results["setup"].items(), fsync])


def render_part(name: str) -> str:
    part = _load()["parts"][name]
    rows = [
        (
            each["name"],
            _quantity(each["value"], each["unit"]),
            each["peer"] and f"{each['peer']}: {_quantity(each['peer_value'], each['unit'])}",
            _ratio(each),
            str(each["rounds"]),
        )
        for each in part["figures"]
    ]
    header = "Workload", "Tremula", "Compared with", "Ratio", "Rounds"
    used = [column for column in range(len(header)) if any(row[column] for row in rows)]
    figures = table([header[n] for n in used], [[row[n] for n in used] for row in rows])
    commands = " and ".join(f"`./dev bench {command}`" for command in part["commands"])
    peers = ", ".join(f"{peer} {version}" for peer, version in part["peers"].items())
    return f"{figures}\n\nFrom {commands}{peers and f', with {peers}'}."


def render_headlines() -> str:
    parts = _load()["parts"]

    def find(part: str, name: str, peer: str | None = None) -> dict[str, Any]:
        for figure in parts[part]["figures"]:
            if figure["name"] == name and peer in (None, figure["peer"]):
                return dict(figure)
        raise LookupError(f"the part {part} of {RESULTS} has no figure {name!r}")

    def wait(event: str, side: str = "value") -> str:
        seconds = find("failures", f"a call: {event}")[side]
        return "until it fails" if seconds is None else f"{seconds:.1f} s"

    rows = []
    for label, part, name, peer in HEADLINES:
        figure = find(part, name, peer)
        rows.append((label, _quantity(figure["value"], figure["unit"]), peer, _ratio(figure)))
    leader, worker = "the leader is killed", "a worker is killed"
    return (
        table(("Workload", "Tremula", "Peer", "Times the peer's rate"), rows)
        + f"\n\nWhen the leader is killed, the slowest call to a hook waits {wait(leader)}"
        f" (Restate: {wait(leader, 'peer_value')}). When a worker is killed, its calls"
        " [wait](docs/reference/measurements.md#the-wait-after-a-failure)"
        f" {wait(worker)}, or {wait(f'{worker}, with `overlap`')} with `overlap=True`."
    )


def renderers() -> dict[str, Callable[[], str]]:
    """Return the renderer of each generated section."""
    return {
        "measured-setup": render_setup,
        "measured-headlines": render_headlines,
        **{f"measured-{name}": partial(render_part, name) for name in PARTS},
    }
