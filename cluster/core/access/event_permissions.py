"""The grants that reading events requires.

Some of the cluster's own events quote data that other grants protect: a key, a payload, an error.
`all_quotes` lists them. Direct readers get them without those fields (redaction.py). Consumer
groups and handlers store and forward whole events, so they require the grants for all data.

A `Need` is one permission that a request requires. A `Quote` names the fields of an event's data,
those of them to hide, and a function that returns the needs for seeing them.
"""

import re
from collections.abc import Mapping
from functools import cache, lru_cache
from typing import Any, Final

import apsw

from cluster.core.access.rules import Needs, Quote, feature_rules, needs_for_origin
from cluster.core.machine.access.grants import ALL_NAMES, ALL_TOPICS, Need, concealed
from hooks.attempts.job_submission import EVENT_TYPE, delivery_of
from hooks.configuration.terms import ExecutionMode
from hooks.replicated.switches import FAILED_FOR_LONG
from pubsub.group_state import job_tables
from tremula.events.addressing import CALLED, TIMER_FIRED
from tremula.events.catalogue import TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import Event, PublishedData
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import OUTPUT_TOPIC, pattern_covers, patterns_overlap, split_patterns
from tremula.jobs.validation import QUEUE_PREFIX

Keys = tuple[str, str | None]
"""The scope and the end of a `Need`: one key, or a range."""

ALL_KEYS: Final[Keys] = ("", "")
ALL_DATA: Final = (
    Need("topics.read", ALL_TOPICS), Need("keys.read", *ALL_KEYS), Need("jobs.read", ALL_NAMES),
)  # fmt: skip
_KEY_EVENTS: Final = "hooks.kv.>"
_JOB_EVENTS: Final = "hooks.job.>"
_JOB_KEY: Final = re.compile("[1-9][0-9]{0,17}")


@lru_cache(256)
def needs_for_pattern(
    pattern: str, keys: Keys = ALL_KEYS, *, is_redacted: bool = False
) -> tuple[Need, ...]:
    """Return the needs for reading the events that match, of all keys or of some.

    The right to read a key includes its history.
    """
    needs = []
    if keys == ALL_KEYS or not pattern_covers(_KEY_EVENTS, pattern):
        needs += [Need("topics.read", each) for each in split_patterns(pattern)]
    quotes = not is_redacted and any(patterns_overlap(topic, pattern) for topic in all_quotes())
    if quotes or patterns_overlap(_KEY_EVENTS, pattern):
        needs.append(Need("keys.read", *keys))
    if quotes or patterns_overlap(f"{_JOB_EVENTS} {OUTPUT_TOPIC}", pattern):
        needs.append(Need("jobs.read", ALL_NAMES))
    if quotes:
        needs.append(Need("topics.read", ALL_TOPICS))
    return tuple(needs)


def needs_for_topic(topic: str | None, key: str | None) -> Needs:
    """Return the needs for reading an event of which only the topic and the key are known."""
    if topic is None:
        return ALL_DATA
    is_of_key = key is not None and (topic == KEY_CHANGED or pattern_covers(_KEY_EVENTS, topic))
    return (Need("keys.read", key or ""),) if is_of_key else needs_for_pattern(topic)


def needs_for_event(event: Event) -> Needs:
    """Return the needs for reading one whole event."""
    if event.topic == TRIGGERED:
        return _QUOTES[TRIGGERED].needs(event)
    return needs_for_topic(event.topic, event.key)


def needs_for_job(job: Event) -> Needs:
    """Return the needs for reading the event inside a job that a handler submitted."""
    if job.data[PublishedData.CONTENT_TYPE] != EVENT_TYPE:
        return ()
    envelope = None if job.data[PublishedData.PAYLOAD] else job.data[PublishedData.HEADERS]
    if envelope and envelope.get("topic", TRIGGERED) != TRIGGERED:  # the job was trimmed
        return needs_for_topic(envelope["topic"], envelope.get("key"))
    try:
        return needs_for_event(delivery_of(job)[0].event)
    except ValueError:
        return ALL_DATA


def needs_for_output(key: object, connection: apsw.Connection) -> list[Need]:
    """Return the needs for following the job whose id is `key`, or none if there is no such job."""
    if not (isinstance(key, str) and _JOB_KEY.fullmatch(key)):
        return []
    job_id = int(key)
    group = connection.execute(
        "SELECT g.name FROM jobs AS j JOIN consumer_groups AS g ON g.id = group_id WHERE j.id = ?",
        (job_id,),
    ).get
    if group is None:
        return []
    needs = [Need("jobs.read", group.removeprefix(QUEUE_PREFIX))]
    needs += needs_for_origin(connection, job_id, is_worker=False)
    has_event = job_tables.summary_of(connection, job_id).content_type == EVENT_TYPE
    if has_event and (job := job_tables.event_of(connection, group, job_id)) is not None:
        needs += needs_for_job(job)
    return list(concealed(needs))


def needs_for_submitter(policy: Mapping[str, Any]) -> Needs:
    """Return the needs for reading the events that a handler submits as jobs, if it does."""
    submits_jobs = policy.get("execution_mode") == ExecutionMode.JOB
    return needs_for_pattern(policy["pattern"]) if submits_jobs else ()


def needs_for_disabled_reason(reason: str | None) -> Needs:
    """Return the needs for reading why a handler is disabled, which may be its last error."""
    # The prefix is stored data, and the only mark that entry version 9 leaves on such a reason.
    return ALL_DATA if (reason or "").startswith(FAILED_FOR_LONG) else ()


def _needs_for_refusal(fields: Mapping[str, Any]) -> Needs:
    action, _, key = (fields["grant"] or "").partition(":")
    return (Need("keys.read", key, None),) if action.startswith("keys.") else ()


def _needs_for_change(fields: Mapping[str, Any]) -> Needs:
    """Of the names in `hooks.audit.changed`, only that of an erased key is data."""
    kind, _, key = (fields["name"] or "").partition(":")
    is_erased_key = fields["request"] == "erasure.start" and kind == "key"
    return (Need("keys.read", key),) if is_erased_key else ()


def _needs_for_trigger(fields: Mapping[str, Any]) -> Needs:
    return needs_for_topic(fields["headers"][TRIGGERED_TOPIC_HEADER], fields["event_key"])


def _needs_for_attempt(fields: Mapping[str, Any]) -> Needs:
    return needs_for_topic(fields["topic"], fields["key"])


def _needs_for_carried(fields: Mapping[str, Any]) -> Needs:
    return needs_for_topic(fields["topic"], fields["event_key"])


_QUOTES: Final = {
    TRIGGERED: Quote("payload content_type headers", "payload", _needs_for_trigger),
    "hooks.hook.failed": Quote(
        "handler revision topic key attempts error", "key error", _needs_for_attempt
    ),
    "hooks.hook.executed": Quote("handler revision topic key", "key", _needs_for_attempt),
    "hooks.hook.disabled": Quote(
        "handler reason", "reason", lambda fields: needs_for_disabled_reason(fields["reason"])
    ),
    "hooks.group.event_replayed": Quote("", "", lambda _: ALL_DATA),  # it has the original key
    "hooks.group.event_redriven": Quote(
        "group revision topic data redrives wall_ms meta",
        "data meta",
        _needs_for_carried,
    ),
    CALLED: Quote("group topic data", "data", _needs_for_carried),
    TIMER_FIRED: Quote("group topic data name", "data name", _needs_for_carried),
    KEY_CHANGED: Quote(
        "group revision reason value old_revision old_value",
        "value old_value",
        lambda fields: needs_for_topic(KEY_CHANGED, fields["event_key"]),
    ),
    "hooks.audit.changed": Quote("node request name", "name", _needs_for_change),
    "hooks.audit.refused": Quote("node principal grant", "grant", _needs_for_refusal),
}


@cache
def all_quotes() -> dict[str, Quote]:
    """Return what the events of the core and of the features quote, by topic."""
    return {**_QUOTES, **feature_rules().quotes}
