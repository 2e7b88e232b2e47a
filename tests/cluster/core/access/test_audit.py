"""Tests for the audit events that record who changed the cluster's configuration."""

import pytest

from cluster.core.machine import operations
from cluster.core.machine.operations import REGULAR, pack, seal
from hooks.replicated.reports import AUDITED_SINCE
from tests.harness.entries import Driver
from tremula.events.event import AUDIT_CHANGED, AUDIT_REFUSED, VETO_OVERRIDDEN
from tremula.requests import REQUESTS, Kind
from tremula.values.rejection import Rejection

AUDIT_EXCEPTIONS = {
    "hook.settings": "audited by the state machine, which separates files from operators",
    "hooks.trigger": "audited by the event that it emits",
    "erasure.start": "emits its own audit event, whose revision is its id",
    "etcd.raise_revision": "emits its own audit event, which is the first after the gap",
    "dlq.redrive": "audited by the events that it emits",
    "replay.start": "audited by the events that it emits",
    "webhook.resend": "audited by the events that it emits",
    "webhook.recover": "audited by the events that it emits",
    "hooks.test": "changes nothing; commands that it runs are counted",
    "support.report": "changes nothing, and must work without a quorum; the node logs it",
    "doctor.scan": "changes nothing",
    "defrag.start": "reported by the node that it concerns",
    "hook.trigger": "audited by the event that it emits",
}


@pytest.mark.parametrize("name", REQUESTS)
def test_every_administrative_change_is_audited(name: str) -> None:
    """Every administrative change is audited, unless it is a listed exception.

    The audit event comes from its own operation, from one that a node proposes for it, or from a
    node's report.
    """
    row = REQUESTS[name]
    if not row.is_administration or row.kind not in (Kind.MUTATION, Kind.ACTION):
        return
    audited = {each.audited_as for each in REQUESTS.values()}
    reported_by_nodes = {
        "member.add",
        "member.promote",
        "member.remove",
        "leader.transfer",
        "upgrade.confirm",
    }
    assert name in audited | reported_by_nodes | AUDIT_EXCEPTIONS.keys()


def test_audit_event_is_in_the_same_entry_as_the_change() -> None:
    """The audit event shares the change's entry, and has the actor, action and target but no
    data."""
    driver = Driver()
    driver.do("access.create", "ci", "id", b"h" * 32, ["observe"], [], 0, actor="anna")
    driver.do("retention.set", "logs.>", 1_000, actor="ben")
    driver.do("capture.set", "secrets/", "none", actor="ben")
    driver.do("hook.settings", {"publish_topics": ["hooks.kv.>"]}, actor="ben")
    driver.do("queue.define", "mail", {"max_attempts": 3}, actor="ben")
    driver.do("token.revoke", "ci", actor="token:ops")
    assert driver.audit_changes() == [
        ("anna", "token.create", "ci"),
        ("ben", "retention.set", "logs.>"),
        ("ben", "capture.set", "secrets/"),
        ("ben", "hook.settings", "publish_topics"),
        ("ben", "queue.define", "mail"),
        ("token:ops", "token.revoke", "ci"),
    ]
    index = driver.machine.applied_index
    assert driver.log()[-1].log_index == index
    assert all(b"h" * 32 not in repr(event).encode() for event in driver.log())


def test_no_ops_and_ordinary_writes_are_not_audited() -> None:
    """Rejected requests, repeated requests and ordinary writes produce no audit events."""
    driver = Driver()
    driver.do("access.create", "ci", "id", b"h" * 32, ["observe"], [], 0)
    driver.do("token.revoke", "ci")
    before = driver.audit_changes()
    assert driver.do("token.revoke", "ci") is False
    assert isinstance(driver.do("token.revoke", "nobody"), Rejection)
    assert isinstance(driver.do("access.role", "admin", []), Rejection)
    driver.do("put", "k", b"v")
    driver.do("job.submit", "mail", "send", b"")
    assert driver.audit_changes() == before


def test_older_entries_are_not_audited() -> None:
    """Entries that predate auditing emit no audit events, so an old log gives the same
    state."""
    driver = Driver()
    payloads = [
        pack(0, 0, "retention.set", [">", 1_000, None, None], "ben"),
        pack(0, 0, "system.report", [AUDIT_REFUSED, "a", 1, 1, ["x", "observe", 1]]),
    ]
    body = seal(payloads, driver.wall_ms, driver.elapsed_ms, AUDITED_SINCE - 1)
    changed, reported = driver.apply(bytes((REGULAR,)) + body).results
    assert changed is True
    assert isinstance(reported, Rejection)
    assert driver.log() == []
    assert operations.VERSION >= AUDITED_SINCE


def test_node_report_is_attributed_to_the_caller() -> None:
    """An action that a node reports is attributed to the caller who requested it."""
    driver = Driver()
    arguments = [AUDIT_CHANGED, "a", 1, 1, ["member.remove", "c"]]
    driver.do("system.report", *arguments, actor="anna")
    assert driver.audit_changes() == [("anna", "member.remove", "c")]
    assert driver.log()[0].data == ("a", "member.remove", "c")
    overridden = [VETO_OVERRIDDEN, "a", 1, 2, ["member.add", "d", "the third died"]]
    driver.do("system.report", *overridden, actor="anna")
    event = driver.log()[-1]
    assert (event.topic, event.actor) == ("hooks.veto.overridden", "anna")
    assert event.data == ("member.add", "d", "the third died")
