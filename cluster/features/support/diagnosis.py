"""Derive findings, with remedies, from the status responses of a cluster's nodes.

`cluster doctor` and the HTTP API query the nodes and display the findings. This module sends no
requests itself.

A *finding* is the result of one check: ok, a warning or a problem. `cluster_findings` compares the
nodes with each other, and adds what each node reports about itself. In `nodes`, each item is a
response to `status`, or has the key `unreachable`. `handler_findings` checks the `rows` of
`hooks.list`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from cluster.core.system.findings import Finding, Level, format_seconds, not_checked
from cluster.core.system.terminal import count_of
from cluster.features.stuck import reports
from hooks.configuration.terms import Scope
from tremula.errors import TremulaError
from tremula.jobs.backoff import STUCK

CLOCK_SKEW_MS_MAX = 2_000
LAG_ENTRIES_MAX = 10_000
LOCAL_CHECKS = ("certificate", "descriptors", "gateway", "log", "node", "permissions", "quorum")
"""The checks whose remedies work without a quorum."""
_ELECTION = "An election may be going on: run this again."
_RECOVERY = (
    "Start or reconnect the missing voters. Only if their data is lost for good, stop all nodes "
    "and run `cluster node recover --config FILE` on the one with the highest revision."
)


def cluster_findings(
    nodes: list[dict[str, Any]], own: list[Any], more: Iterable[Finding] = ()
) -> list[Finding]:
    """Return the findings for the nodes' statuses and their responses to `doctor.node`, and `more`.

    Without a quorum, the remedies that need one are left out.
    """
    lost = find_lost_quorum(nodes)
    if lost is not None:  # a node that is no member suggests adding it
        nodes = [
            {**node, "problem": "not a member"} if node.get("role") == "outsider" else node
            for node in nodes
        ]
    findings = [*agreement_findings(nodes)]
    for node, response in zip(nodes, own, strict=True):
        findings += own_findings(node, response)
    findings += _absent_leader_findings(nodes)
    findings += more
    if lost is None:
        return findings
    others = [f if f.check in LOCAL_CHECKS else replace(f, remedy="") for f in findings]
    return [*(each for each in others if each.check != "leader"), lost]


def find_lost_quorum(nodes: list[dict[str, Any]]) -> Finding | None:
    """Return a problem if no node knows a leader, and too few voters respond to elect one."""
    reachable = [node for node in nodes if "unreachable" not in node]
    if not reachable or any(node["leader"] for node in reachable):
        return None
    newest = max(reachable, key=lambda node: int(node["applied_index"]))
    voters = {(name, uid) for name, uid, _, role in newest["members"] if role == "voter"}
    missing = voters - {(node["node"], node["uid"]) for node in reachable}
    present, quorum = len(voters - missing), len(voters) // 2 + 1
    if present >= quorum:
        return None
    detail = (
        f"no leader, and {present} of {len(voters)} voters respond where it takes {quorum}; "
        f"missing: {', '.join(sorted(name for name, _ in missing))}"
    )
    return Finding("quorum", "problem", detail, _RECOVERY)


_NO_SLOT = "Close idle clients, or raise connections_max in [limits.client] and LimitNOFILE."
BACKUP_INTERVAL_MS = 86_400_000  # assumed if no node has a schedule


def agreement_findings(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    """Check that the nodes respond, agree on the leader, and hold the same state."""
    reachable = [node for node in nodes if "unreachable" not in node]
    for node in nodes:
        if "overloaded" in node:
            detail = f"{node['endpoint']}: {node['unreachable']}"
            yield Finding("connections", "problem", detail, _NO_SLOT)
        elif "unreachable" in node:
            yield Finding("node", "problem", node["unreachable"], "Start it, or read its log.")
    removed_nodes = find_removed(reachable)
    for node in reachable:
        problem = node.get("problem") or (
            "the others have removed it" if node in removed_nodes else ""
        )
        level: Level = "problem" if problem else "ok"
        yield Finding("node", level, f"{node['node']}: {problem or node['role']}")
    reachable = [node for node in reachable if node not in removed_nodes]
    if not reachable:
        return
    yield _agreement_on("cluster", reachable, "cluster_id", "They are nodes of different clusters.")
    if any(node.get("leader") for node in reachable):
        yield _agreement_on("leader", reachable, "leader", _ELECTION)
    yield _agreement_on("version", reachable, "version", "Upgrade the older ones.", level="warning")
    yield from _hold_findings(reachable)
    yield _agreement_on(
        "schedules", reachable, "time_zone_data",
        "Update the time-zone data of all machines: slots go by those of the leader.",
        level="warning",
    )  # fmt: skip
    yield from _digest_findings(reachable)
    yield from _lag_findings(reachable)
    yield from _backup_findings(reachable)
    clocks = [node["wall_ms"] for node in reachable]
    own_ms = int(datetime.now(UTC).timestamp() * 1000)
    skew = max(abs(clock - own_ms) for clock in clocks)
    # The cluster clock only advances with writes, so it is normal for it to be behind.
    if max(clocks) - own_ms > CLOCK_SKEW_MS_MAX:
        yield Finding(
            "clock", "warning", f"the cluster's clock is {skew} ms ahead of this machine's",
            "Let all machines follow NTP.",
        )  # fmt: skip


def find_removed(nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the nodes that are no longer members. Their state is stale and should be ignored.

    Membership is taken from the most up-to-date node that knows a leader.
    """
    informed = [node for node in nodes if node.get("leader")]
    if not informed:
        return []
    newest = max(informed, key=lambda node: int(node["applied_index"]))
    members = [member[:2] for member in newest.get("members", [])]
    return [
        node
        for node in nodes
        if members
        and node["cluster_id"] == newest["cluster_id"]
        and [node["node"], node["uid"]] not in members
    ]


def own_findings(node: dict[str, Any], response: Any) -> Iterator[Finding]:
    """Yield a node's own findings. `agreement_findings` reports an unreachable node instead."""
    if not isinstance(response, TremulaError):
        findings = [Finding(**row) for row in response]
    elif "unreachable" in node:
        return
    else:
        findings = [not_checked("node", response)]
    for finding in findings:
        yield replace(finding, detail=f"{node.get('node', node['endpoint'])}: {finding.detail}")


def _absent_leader_findings(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    """Report that there is no leader, or that the checks which only it runs are missing."""
    leaders = {node["leader"] for node in nodes if node.get("leader")}
    if not leaders and any("unreachable" not in node for node in nodes):
        yield Finding("leader", "problem", "no node knows a leader", _ELECTION)
    if leaders and leaders.isdisjoint(node.get("node") for node in nodes):
        text = f"groups, jobs and tokens were not checked: that takes the leader, {min(leaders)}"
        yield Finding("leader", "warning", text, "List all nodes in --endpoints.")


def _agreement_on(
    check: str, nodes: list[dict[str, Any]], key: str, remedy: str, level: Level = "problem"
) -> Finding:
    values = {str(node.get(key)): str(node["node"]) for node in nodes}
    if len(values) == 1:
        named = "" if key == check else f"{key.replace('_', ' ')}: "
        return Finding(check, "ok", f"{named}{next(iter(values))}")
    listing = ", ".join(f"{node} says {value}" for value, node in values.items())
    return Finding(check, level, f"{key.replace('_', ' ')} differs: {listing}", remedy)


def _hold_findings(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    """Report a data format that is held back, as a reminder to confirm the upgrade."""
    for node in nodes:
        if held := node["held_entry_version"]:
            yield Finding(
                "version", "warning",
                f"{node['node']} holds entry version {held}, so new features are off",
                "When all nodes are upgraded and work well: cluster upgrade confirm",
            )  # fmt: skip


def _digest_findings(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    """Check that nodes at the same applied index have the same state digest."""
    by_index: dict[int, dict[str, str]] = {}
    for node in nodes:
        by_index.setdefault(node["applied_index"], {})[node["node"]] = node["digest"]
    for index, digests in by_index.items():
        if len(set(digests.values())) > 1:
            yield Finding(
                "digest", "problem", f"states differ at log index {index}: {digests}",
                "Replace the node that differs from the majority: cluster member replace NAME",
            )  # fmt: skip
        elif len(digests) > 1:
            names = ", ".join(sorted(digests))
            yield Finding("digest", "ok", f"the same state at log index {index}: {names}")


def _lag_findings(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    newest = max(node["commit_index"] for node in nodes)
    for node in nodes:
        lag = newest - node["applied_index"]
        if lag > LAG_ENTRIES_MAX:
            yield Finding("lag", "warning", f"{node['node']} is {lag} entries behind")


def _backup_findings(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    """Report the age of the newest backup through any node. Warn after two intervals."""
    known = {node["node"]: node["backup"] for node in nodes}
    ages = [(each["age_ms"], name) for name, each in known.items() if each["age_ms"] is not None]
    intervals_ms = [each["interval_ms"] for each in known.values() if each["interval_ms"]]
    remedy = "Run `cluster backup create FILE`, or schedule backups in [backup]."
    if ages:
        age_ms, name = min(ages)
        detail = f"the newest backup is {format_seconds(age_ms / 1000)} old (node {name})"
        if age_ms > 2 * min(intervals_ms, default=BACKUP_INTERVAL_MS) + 60_000:
            yield Finding("backup", "warning", detail, remedy)
        else:
            yield Finding("backup", "ok", detail)
    else:
        yield Finding("backup", "warning", "no backup was taken through these nodes", remedy)


def handler_findings(rows: list[dict[str, Any]], settings: dict[str, Any]) -> Iterator[Finding]:
    """Report handlers and settings that differ from the configuration or need an operator."""
    for item in settings["load_problems"]:
        yield Finding(
            "handlers", "problem", format_load_problem(item), "cluster hook validate PATH"
        )
    for item in settings["differing"]:
        text = f"the file of {item['node']} says {item['name']} = {item['value']}"
        yield Finding(
            "settings", "warning", text, "`cluster hook settings` shows the active settings."
        )
    yield from state_findings(rows)
    for subject, hazards in settings.get("job_hazards", {}).items():
        yield from hazard_findings(subject, hazards)
    listed = sum(bool(row.get("on_demand") and row["dead_letters_held"]) for row in rows)
    if (more := settings.get("webhooks_with_dead_letters", 0) - listed) > 0:
        text = f"further webhooks with dead letters: {more}"
        yield Finding("handlers", "warning", text, "cluster webhook list")
    count = sum(not row.get("on_demand") for row in rows) + settings.get("webhooks_on_demand", 0)
    if failing := settings.get("webhooks_failing"):
        text = f"the deliveries of {count_of(failing, 'webhook')} keep failing"
        yield Finding("handlers", "warning", text, "cluster webhook list")
    elif count and not settings["load_problems"] and not any(row["problem"] for row in rows):
        yield Finding("handlers", "ok", f"{count_of(count, 'handler')}, none with a problem")


def state_findings(rows: list[dict[str, Any]]) -> Iterator[Finding]:
    """Report the handlers that do not run, or have dead letters."""
    reported: set[Finding] = set()  # the handlers of one queue share its dead letters
    for row in rows:
        name = row["handler"]
        if row["problem"]:
            remedy = f"cluster hook info {name}"
            yield Finding("handlers", "problem", f"{name}: {row['problem']}", remedy)
        elif "renamed_to" in row:
            remedy = f"Once you will not go back to this name: cluster hook forget {name}"
            yield Finding("handlers", "warning", f"{name}: replaced by {row['renamed_to']}", remedy)
        yield from result_findings(row)
        if row["dead_letters_held"] and (finding := _dead_letter_finding(row)) not in reported:
            reported.add(finding)
            yield finding


def result_findings(row: dict[str, Any]) -> Iterator[Finding]:
    """Warn that a handler's work is stuck, or that its results may be wrong, late or incomplete."""
    name = row["handler"]
    yield from (report.finding() for report in reports.of_handler(row))
    if "resync_warning" in row:  # it has its remedy
        yield Finding("handlers", "warning", f"{name}: {row['resync_warning']}")
    for wait in row.get("long_waits", []):
        if wait["reason"] == STUCK:  # it has a report above
            continue
        command = f"explain {wait['revision']}" if wait["revision"] else f"info {name}"
        yield Finding(
            "handlers", "warning", f"{name}: {wait['message']}", f"cluster hook {command}"
        )
    yield from hazard_findings(name, row.get("hazards", []))


def hazard_findings(subject: str, hazards: list[dict[str, Any]]) -> Iterator[Finding]:
    """Report the hazards of a handler, or of `queue:NAME`."""
    remedy = f"Correct the code, check its data, and run: cluster hook dismiss {subject} --hazards"
    for hazard in hazards:
        seen = datetime.fromtimestamp(hazard["last_seen_ms"] / 1000, UTC)
        summary = f"hazard {hazard['kind']} in {hazard['function']}, last seen {seen:%F %R} UTC"
        yield Finding("handlers", "warning", f"{subject}: {summary}: {hazard['message']}", remedy)


def stall_findings(rows: list[dict[str, Any]]) -> Iterator[Finding]:
    """Report the running handlers whose events wait, for callers who get no node's findings."""
    for row in rows:
        if row.get("stalled_ms") and row["state"] == "enabled" and row["members"]:
            name, age = row["handler"], format_seconds(row["stalled_ms"] / 1000)
            text = f"{name}: its oldest event has waited for {age}, and its lag is {row['lag']}"
            yield Finding("handlers", "warning", text, f"cluster hook history {name}")


def _dead_letter_finding(row: dict[str, Any]) -> Finding:
    name, count = row["handler"], count_of(row["dead_letters_held"], "dead letter")
    if queue := row.get("queue"):  # the count is that of the whole queue
        return Finding(
            "handlers", "warning", f"queue {queue}: {count}", f"cluster dlq list {queue}"
        )
    remedy = f"cluster dlq list hook.{name}"
    if row["scope"] == Scope.NODE or "job_queue" in row:  # `info` lists those of all its groups
        remedy = f"cluster hook info {name}"
    return Finding("handlers", "warning", f"{name}: {count}", remedy)


def format_load_problem(item: dict[str, Any]) -> str:
    """Format a load error with its node."""
    return f"{item['node']}: {named_problem(item)}"


def named_problem(item: dict[str, Any]) -> str:
    """Format a load error, without repeating the name if the reason starts with it."""
    name, problem = item["name"], item["problem"]
    # The reason is stored text from any release, and only for display.
    return problem if problem.startswith(name) else f"{name}: {problem}"
