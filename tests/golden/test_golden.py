"""Tests that data directories written by earlier releases can always be opened."""

import shutil
from pathlib import Path

import msgpack
import pytest

from cluster.core.machine import idempotency, kv_table
from cluster.core.machine.access import preconditions
from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.secrets import parse_token
from cluster.core.machine.machine import Machine
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import DataDir
from cluster.core.storage.storage import Storage
from cluster.features.vetoes.operations import RuleCache
from cluster.features.workflows.wait_index import WaitIndex
from hooks.replicated import attempt_log, callable_hooks, registrations, settings, worker_hooks
from hooks.schedules import state as schedule_state
from hooks.vetoes import state as veto_state
from hooks.webhooks import failure_state
from hooks.webhooks import state as webhook_state
from pubsub import group_reads, log, retention_rules
from pubsub.consumer_groups import dead_letters
from pubsub.group_state import deadlines, job_retention
from pubsub.jobs import listing
from pubsub.lookup import EventLookup
from pubsub.publishing import delayed, replies
from tests.golden.make import ALARM_MEMBER_ID, INITIAL_TOKEN, LATE_S, NAMED_MS
from tests.harness.entries import Driver
from tremula.events import sources
from tremula.events.event import Event
from tremula.events.publisher import payload
from tremula.values.rejection import Rejection
from tremula.workflows import fingerprints

CLUSTER_IDS = {
    "format-3": "ce5216f19c2345a2a11fd0d8c39fa498",
    "format-4": "8e7fabc5499d770d52a29fc58bf65608",
    "format-5": "0c407393b39bb96ee7226555b5fb068a",
    "format-6": "e532b36f80dbcc3a141ef7a7937cb9f1",
    "format-7": "252c26d948ce7ae9bf951d7521429d2c",
    "format-8": "727a374028bd29e2c2b098b7ac78ceb2",
    "format-9": "656eaf1bdb848e798bdb41b468c1af27",
    "format-10": "4d150b27468ed0711e099530ea75c55a",
    "format-11": "cb2d8c0cbb1fb6883e8dbb0f6652e367",
    "format-12": "da47c7994519c54f59f120b5e689dddd",
    "format-13": "cd7e801615c8104e76a1c218221392ef",
    "format-14": "ccfb34f638d8ceda573b90f93fa018e6",
    "format-15": "9ba39ae852cca329abd173e0813d777f",
    "format-16": "70beb66afcfc964910be84ed6483d9b0",
    "format-17": "24ea2121646f37f792ff2e4f1a83b894",
}
LOST_EVENTS = 2  # trimmed by retention
FORMATS = sorted(path for path in Path(__file__).parent.glob("format-*") if path.is_dir())


@pytest.mark.parametrize("golden", FORMATS, ids=lambda path: path.name)
def test_a_golden_directory_opens_with_everything_in_it(golden: Path, tmp_path: Path) -> None:
    """The identity, the Raft log and the state all match what was written."""
    shutil.copytree(golden, tmp_path / "data")
    directory = DataDir.open(tmp_path / "data", "a", lambda: "another uid")
    assert directory.lost_data is None
    assert directory.identity.cluster_id == CLUSTER_IDS[golden.name]
    raft_log = SqliteLog.open(directory.log_path)
    storage = Storage(directory, lambda applied: None, applied_index_min=raft_log.first.index)
    machine = storage.machine
    assert machine.entry_version == int(golden.name.removeprefix("format-"))
    assert raft_log.last.index >= machine.applied_index > 30
    rows, more = kv_table.range_(machine.connection, "key/", "key0", 100)
    assert not more
    expected = {f"key/{n:02}": b"second" if n < 10 else b"first" for n in range(5, 20)}
    assert {row.key: row.value for row in rows} == expected
    lasting = machine.get("with/ttl")
    assert lasting is not None
    assert lasting.expires_ms is not None
    events = log.read(machine.connection, 1, 1000, 1 << 20)
    assert isinstance(events, list)
    taken = LOST_EVENTS if machine.entry_version >= 4 else 0
    assert len(events) == machine.revision - taken
    topics = [event.topic for event in events]
    assert topics.count("hooks.kv.write_committed") == (38 if machine.entry_version >= 10 else 31)
    assert topics.count("hooks.kv.delete_committed") == 5
    assert topics.count("orders.created") == 1
    assert all(isinstance(payload(event), dict) for event in events)
    check_groups(machine)
    check_switches(machine)
    found = schedule_state.page(machine.connection)
    expected_schedules = [("declared", False), ("paused", True), ("yearly", False)]
    if machine.entry_version < 6:
        expected_schedules = []
    if machine.entry_version >= 13:
        expected_schedules.insert(1, ("defined:sweep", False))
    assert [(schedule.name, schedule.is_paused) for schedule in found] == expected_schedules
    if machine.entry_version >= 4:
        check_time_and_losses(machine)
    if machine.entry_version >= 5:
        owners = machine.connection.execute("SELECT owner FROM session_owners").fetchall()
        assert {(author(machine),), ("hooks@a",)} <= {*owners}
    if machine.entry_version >= 7:
        check_jobs(machine)
    if machine.entry_version >= 8:
        check_access(machine)
    if machine.entry_version >= 9:
        check_requests(machine)
        check_webhooks(machine)
        assert failure_state.is_failing(machine.connection, "tell")
        off, totals = veto_state.listing(machine.connection)
        assert (off.rule.mode, off.enabled, totals.refused) == ("warn", False, 1)
        assert machine.states[RuleCache].active is not None
        assert [rule.name for rule in machine.states[RuleCache].active.rules] == ["totals"]
    check_authors_and_certificates(machine)
    check_leases(machine)
    check_tokens_and_preconditions(machine, raft_log)
    check_retries_and_alarms(machine)
    check_erasures_and_limits(machine, events)
    check_runs(machine)
    check_job_options(machine)
    check_job_versions(machine)
    check_key_failures(machine)
    if machine.entry_version >= 14:
        check_chain_and_older_job(machine, events)
        check_calls_and_timers(machine)
        assert machine.connection.execute("SELECT losses FROM worker_losses").get == 1
    if machine.entry_version >= 15:
        check_hazard_and_conflict_queue(machine)
    storage.close()
    raft_log.close()
    directory.close()


def check_hazard_and_conflict_queue(machine: Machine) -> None:
    """Format 15 has a hazard of a queue, and a job that has lost on a key that it writes.

    Format 16 adds a job that was taken from a silent worker, one that is followed and kept for
    longer, and a ticket with a key.
    """
    assert machine.connection.execute("SELECT subject FROM hazards").get == "queue:mail"
    assert machine.connection.execute("SELECT count(*) FROM conflict_queues").get == 1
    if machine.entry_version >= 16:
        assert machine.connection.execute("SELECT member FROM job_suspicions").get == "silent"
        kept = 2 if machine.entry_version >= 17 else 1  # the dead run, by its default `keep`
        assert machine.connection.execute("SELECT count(*) FROM job_retention").get == kept
        assert job_retention.load_budget(machine.connection).bytes_max == 2**20
        assert machine.connection.execute("SELECT end_revision > 0 FROM job_outputs").get == 1
        assert machine.connection.execute("SELECT key FROM access_ticket_keys").get == "42"


def check_chain_and_older_job(machine: Machine, events: list[Event]) -> None:
    """Format 14 has the sources of events, the counts of a loop, and a job without defaults."""
    connection = machine.connection
    *_, last = (event for event in events if event.topic == "steps.next")
    meta = EventLookup().metas_at(connection, [last.revision])[last.revision]
    assert (last.hops, sources.in_meta(meta)) == (18, "hook:trials")
    assert connection.execute("SELECT kind, handlers FROM loops").get == ("handler", "trials")
    overrides = connection.execute("SELECT * FROM job_overrides")
    assert {"no_defaults": True} in [msgpack.unpackb(packed) for _, packed in overrides]


def check_runs(machine: Machine) -> None:
    """Format 11 has a suspended workflow run, and 17 the digests of inputs and a dismissal."""
    execute = machine.connection.execute
    query = "SELECT kind, state, result FROM workflow_entries ORDER BY run, number"
    entries = execute(query).fetchall()
    if machine.entry_version < 11:
        assert entries == []
        return
    if machine.entry_version >= 17:
        assert execute("SELECT count(*) FROM run_inputs").get == 2
        assert execute("SELECT count(*) FROM group_dismissals").get == 1
    if machine.entry_version >= 16:
        assert [entries.pop() for _ in range(3)] == [("step", "completed", "0")] * 3  # a third run
        assert execute("SELECT number, swallowed_at FROM workflow_cleanups").get == [
            (1, 2), (3, None),
        ]  # fmt: skip
        query = "SELECT retry_after_cleanup, needs_force FROM workflow_cleanup_rules"
        assert execute(query).fetchall()[-1] == (0, 1)
        assert execute("SELECT starts FROM workflow_ignored_starts").get == 1
        assert execute("SELECT name, former_name FROM job_renames").get == ("undone", "unfinished")
    if machine.entry_version >= 15:
        assert entries.pop() == ("call", "waiting", None)  # of a second run
        query = "SELECT key, is_stopped FROM workflow_calls JOIN workflow_clean_stops s ON s.id=run"
        assert execute(query).get == ("3", 1)
    if machine.entry_version >= 13:
        assert entries.pop() == ("sleep", "waiting", None)  # the timer around the wait
    assert entries == [
        ("step", "completed", "3"), ("children", "completed", None), ("wait", "waiting", None),
    ]  # fmt: skip
    assert execute("SELECT result FROM workflow_children").get == "7"
    assert execute("SELECT name FROM workflow_signals").get == "note"
    assert machine.states[WaitIndex].keys == {"flows.paid": {"1"}}
    if machine.entry_version >= 12:
        query = "SELECT fingerprint, position FROM workflow_entry_details ORDER BY run, number"
        step, child, wait, *_ = execute(query)
        assert (step, child[1], wait) == ((fingerprints.of_step(len, ["abc"]), None), 1, (0, None))
        run, status = execute("SELECT id, status FROM workflow_run_details").get
        assert status == '"started"'
        assert execute("SELECT parent FROM workflow_origins").get == run


def check_groups(machine: Machine) -> None:
    """Check groups of both modes, the dead letter, the delayed event and the retention rule."""
    connection = machine.connection
    workers, readers = (group_reads.describe(connection, name) for name in ("workers", "readers"))
    assert workers is not None
    assert readers is not None
    assert (workers["mode"], readers["mode"]) == ("competing", "partitioned")
    assert (workers["completed"], workers["dead_held"]) == (1, 1)
    assert workers["competing"]["in_flight"] == 1
    (letter,) = group_reads.dead_letters(connection, "workers")
    assert letter["error"] == "too heavy"
    details = dead_letters.show(connection, "workers", letter["revision"])
    assert not isinstance(details, Rejection)
    recorded = [failure["error"] for failure in details["failures"]]
    assert recorded == (["too early", "too heavy"] if machine.entry_version >= 7 else [])
    waiting, _ = delayed.page(connection, 0, 10)
    assert "jobs.later" in [event.topic for event in waiting]
    assert "jobs.>" in [rule["pattern"] for rule in retention_rules.listing(connection)]


def check_calls_and_timers(machine: Machine) -> None:
    """Check the group of hooks, its timer and its two calls."""
    execute = machine.connection.execute
    group = callable_hooks.find(machine.connection, "seats", None)
    assert group is not None
    assert group.function_of("seats.free") == "free"
    assert execute("SELECT key, name, topic FROM timers").get == ("1", "t", "seats.free")
    of_runs = [None] if machine.entry_version >= 15 else []
    assert execute("SELECT status FROM calls ORDER BY id").get == ["returned", None, *of_runs]


def check_switches(machine: Machine) -> None:
    """Check the handler that was triggered, disabled and paused."""
    connection = machine.connection
    handler = registrations.load(connection)["trials"]
    assert (handler.enabled, handler.disabled_reason) == (False, "for now")
    group = group_reads.describe(connection, "hook.trials")
    assert group is not None
    assert (group["paused"], group["held"], group["completed"]) == (
        True,
        True,
        2,
    )  # the order event and the trigger


def check_jobs(machine: Machine) -> None:
    """Check the jobs in every state, and the one that was moved."""
    found = listing.listing(machine.connection, "mail", {})
    assert isinstance(found, list)
    states = ["completed", "dead", "running", "held", "scheduled", "running"]
    assert [job["state"] for job in found] == states
    details = [listing.show(machine.connection, "mail", job["id"]) for job in found]
    assert all(isinstance(job, dict) and job["payload"] == b"{}" for job in details)
    moved = listing.listing(machine.connection, "urgent", {})
    assert isinstance(moved, list)
    found_by_old = listing.show(machine.connection, "mail", moved[0]["id"])
    assert isinstance(found_by_old, dict)
    assert found_by_old["queue"] == "urgent"


def check_job_options(machine: Machine) -> None:
    """Format 12 has exponential backoff, a rate, expiries, a deadline and a debounced job."""
    if machine.entry_version < 12:
        return
    rows = machine.connection.execute(
        "SELECT max_ms, held_by, is_admitted, kind, latest_ms NOT NULL FROM jobs"
        " JOIN job_backoffs USING(group_id) JOIN job_deadlines USING(id)"
        " LEFT JOIN job_rates USING(id) LEFT JOIN job_debounces USING(id)"
        " WHERE max_ms NOT NULL ORDER BY id"
    )
    assert rows.fetchall() == [
        (3_600_000, None, 1, deadlines.EXPIRY, 0),
        (3_600_000, "~acme 1/86400000ms", 0, deadlines.EXPIRY, 0),
        (3_600_000, None, None, deadlines.DEADLINE, 1),
    ]


def check_job_versions(machine: Machine) -> None:
    """Format 13 has a large result, and a debounced job behind its running version."""
    if machine.entry_version < 13:
        return
    found = listing.listing(machine.connection, "versions", {})
    assert isinstance(found, list)
    assert [job["state"] for job in found] == ["completed", "running", "held"]
    assert "x" * 70_000 in repr(listing.show(machine.connection, "versions", found[0]["id"]))


def check_key_failures(machine: Machine) -> None:
    """Format 13 has a hook on keys with a failing key, a failed change and a reserved key."""
    execute = machine.connection.execute
    reservations = "reservations" if machine.entry_version >= 14 else "key_reservations"
    found = [
        execute("SELECT prefix FROM key_feeds").fetchall(),
        execute("SELECT key FROM held_keys").fetchall(),
        execute("SELECT key FROM failed_changes").fetchall(),
        execute(f"SELECT until_ms > 0 FROM {reservations}").fetchall(),
    ]
    expected = [[("key/19",)], [("key/19",)], [("key/18",)], [(1,)]]
    assert found == (expected if machine.entry_version >= 13 else [[], [], [], []])


def check_access(machine: Machine) -> None:
    """Check the tokens in every state, the certificate's grants, and the audit event."""
    access = access_state.load_snapshot(machine.connection)
    assert access.is_on
    rows = {row.name: row for row in access_state.scan(machine.connection)}
    added = ["admin-token", "reused"] if machine.entry_version >= 11 else []
    assert list(rows) == sorted(["ci", "old", "operator", "web", *added])
    assert rows["old"].is_revoked
    assert rows["ci"].old_hash is not None
    holder = access.tokens[rows["ci"].identity or ""]
    assert [str(grant) for grant in holder.grants] == ["observe", "keys.write:app/"]
    assert "web" in access.certificates
    events = log.read(machine.connection, 1, 1000, 1 << 20)
    assert isinstance(events, list)
    recorded = [event for event in events if event.topic == "hooks.audit.changed"]
    assert (recorded[-1].actor, recorded[-1].data[1:]) == (
        "token:operator",
        ("token.create", "web"),
    )


def check_authors_and_certificates(machine: Machine) -> None:
    """Before format 10 there were no authors or tickets, and every certificate was an admin."""
    authors = machine.connection.execute("SELECT kind, name, actor FROM authors").fetchall()
    role = access_state.certificate_role(machine.connection)
    tickets = machine.connection.execute("SELECT principal, pattern FROM access_tickets").fetchall()
    if machine.entry_version < 10:
        assert (authors, role, tickets) == ([], "admin", [])
    else:
        assert tickets == [("token:operator", "orders.>")]
        assert {
            ("schedule", "yearly", author(machine)),
            ("webhook", "ep_shop", author(machine)),
        } <= {*authors}
        assert role == "reader"


def check_leases(machine: Machine) -> None:
    """Before format 10 there were no leases or locks."""
    execute = machine.connection.execute
    keys = execute("SELECT key, lease FROM lease_keys ORDER BY lease").fetchall()
    queue = execute("SELECT key, is_waiting FROM lock_contenders ORDER BY token").fetchall()
    if machine.entry_version < 10:
        assert (keys, queue) == ([], [])
    else:
        assert keys == [("with/lease", 0xA), ("backup/b", 0xB), ("backup/c", 0xC)]
        assert queue == [("backup/b", 0), ("backup/c", 1)]


def check_erasures_and_limits(machine: Machine, events: list[Event]) -> None:
    """Before format 10 there were no erased events, quotas or revoked certificates."""
    execute = machine.connection.execute
    found = (
        [event.key for event in events if event.is_erased and "write" in event.topic],
        execute("SELECT principal, quota_bytes FROM access_quotas").fetchall(),
        execute("SELECT name FROM access_revocations").fetchall(),
    )
    expected = (["key/00", "key/00"], [("token:ci", 1_000)], [("stolen",)])
    assert found == (expected if machine.entry_version >= 10 else ([], [], []))


def check_requests(machine: Machine) -> None:
    """Check the request that awaits a reply and the one that has it."""
    rows = machine.connection.execute("SELECT id FROM reply_waits ORDER BY id").fetchall()
    waiting, answered = (replies.find(machine.connection, request_id) for (request_id,) in rows)
    assert waiting is not None
    assert answered is not None
    assert (waiting.requester, waiting.reply) == (author(machine), None)
    assert answered.reply is not None
    assert answered.reply[0] == b"1.20"


def check_webhooks(machine: Machine) -> None:
    """Check the webhook with two secrets, and another webhook's delivery attempts."""
    *owned, webhook = sorted(webhook_state.load(machine.connection), key=lambda each: each.id)
    assert [each.id for each in owned] == ["ep_acme--main"] * (machine.entry_version >= 10)
    assert (webhook.id, webhook.version, webhook.actor) == ("ep_shop", 2, author(machine))
    (new, new_until_ms), (old, old_until_ms) = webhook.contents["secret_file"]
    assert new.startswith("whsec_")
    assert old != new
    assert new_until_ms is None
    assert old_until_ms > webhook.created_ms
    assert group_reads.describe(machine.connection, "hook.ep_shop") is not None
    attempts = attempt_log.page(machine.connection, "tell", None, 100)
    assert attempts[-1]["attempt"] == 1
    assert "127.0.0.1:1" in attempts[-1]["error"]


def check_time_and_losses(machine: Machine) -> None:
    """Check the clock correction, timed event and lost events of format 4."""
    connection = machine.connection
    assert abs(machine.offset_ms - LATE_S * 1000) < 60_000
    waiting, _ = delayed.page(connection, 0, 10)
    assert {event.topic: event.due_ms for event in waiting}["jobs.named"] == NAMED_MS
    group = group_reads.describe(connection, "careless")
    assert group is not None
    assert group["lost"] == LOST_EVENTS


@pytest.mark.parametrize("golden", FORMATS, ids=lambda path: path.name)
def test_a_golden_state_supports_later_features(golden: Path, tmp_path: Path) -> None:
    """Missing tables are created, so handlers can be registered and survive a restart."""
    path = tmp_path / "state.db"
    shutil.copy(golden / "state.db", path)
    driver = Driver(path)
    driver.wall_ms, driver.elapsed_ms = driver.machine.wall_ms, driver.machine.elapsed_ms
    known = {
        name for name, each in registrations.load(driver.connection).items() if not each.removed
    }
    own = {webhook.id for webhook in webhook_state.load(driver.connection)}  # these need no node
    own.update(worker_hooks.owners(driver.connection))
    before = driver.machine.revision + len(known - own)  # the others are removed below
    policy = {
        "name": "audit", "pattern": "jobs.>", "version": 1, "type": "shell", "scope": "cluster",
        "partitions": 1,
    }  # fmt: skip
    assert driver.do("hook.register", "a", [[policy, True, None]])[0][2] == "registered"
    assert driver.do("hook.disable", "audit", "for now") is True
    driver.do("hook.settings", {"publish_topics": ["jobs.>"]})
    assert driver.machine.revision == before + 5  # includes two audit events
    driver.reopen()
    assert not registrations.load(driver.connection)["audit"].enabled
    assert settings.publish_topics(driver.connection) == ("jobs.>",)
    driver.connection.close()


def test_there_is_a_golden_directory() -> None:
    """The tests above would pass if there were none."""
    assert FORMATS


def check_retries_and_alarms(machine: Machine) -> None:
    """Before format 11 there were no idempotency keys or alarms, and results held their message."""
    connection = machine.connection
    keys = connection.execute("SELECT digest, caller, fingerprint FROM idempotency_keys").fetchall()
    messages = connection.execute("SELECT message FROM session_messages").fetchall()
    if machine.entry_version < 11:
        assert (keys, messages, [*machine.alarms]) == ([], [], [])
        return
    (key,) = keys
    assert "b'second'" in repr(
        idempotency.recall(connection, idempotency.OperationKey(*key, 0, 0), "txn")
    )
    assert messages
    assert [*machine.alarms] == [ALARM_MEMBER_ID]


def author(machine: Machine) -> str:
    """Return the principal that wrote most of a directory."""
    return "token:admin-token" if machine.entry_version >= 11 else "anonymous"


def check_tokens_and_preconditions(machine: Machine, raft_log: SqliteLog) -> None:
    """Format 11 has an initial token, the lease of a former token, and a precondition."""
    if machine.entry_version < 11:
        return
    connection = machine.connection
    row, initial = access_state.find(connection, "admin-token"), parse_token(INITIAL_TOKEN)
    assert row is not None
    assert initial is not None
    assert (row.identity, row.secret_hash) == (initial.id, initial.hash)
    owner = connection.execute("SELECT owner FROM leases WHERE id = 0xD").get
    assert owner.startswith("token:reused#")
    (logged,) = (
        meta[5]
        for entry in map(raft_log.get, range(raft_log.first.index, raft_log.last.index + 1))
        if entry and b"token:reused" in entry.command
        for *_, meta in map(msgpack.unpackb, msgpack.unpackb(entry.command[1:])[3])
        if isinstance(meta, list) and len(meta) == 6
    )
    assert logged[0][:2] == ["group", ["readers"]]
    assert preconditions.hold(connection, logged[:1])
