"""Decide which events hold or quote an erased value, and what replaces their data.

An *erasure* removes a key's old values, or one event's payload, from all of the state. scan.py
visits every stored event, and asks `Tracer.reaches` whether it is affected. That is so for the
target itself, for a copy such as a redriven dead letter, and for a text that may quote the value,
such as a handler's error. `erased_data` then returns the event's data without the value.

Copies are found by their origin and never by their content: a short value also occurs in unrelated
data, and a quotation may be encoded or cut.

An erasure's *subject* is the key or the topic of its target, and its id is the revision at which it
was requested. CARRIERS are the events of calls and timers, which wrap another event. A *question*
is the event in which a veto rule publishes a write for a subscriber to approve.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

import apsw
import msgpack

from cluster.features.erasure.table import EVENT, KEY, Erasure
from cluster.features.etcd import kept_values
from cluster.features.workflows import origin_table
from hooks.replicated.switches import FAILED_FOR_LONG
from hooks.vetoes.rule import QUESTION_HEADER, Operation, question_header
from pubsub import log
from tremula.events import event as events
from tremula.events.addressing import CARRIERS, REDRIVEN, REPLAYED
from tremula.events.catalogue import TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import (
    ERASED,
    ERASED_TEXT,
    ERASED_TYPE,
    SYSTEM_TOPICS,
    CarrierData,
    DisabledData,
    DisablingData,
    Event,
    FailedData,
    JobData,
    LockData,
    OverrideData,
    PublishedData,
    RedriveData,
    RefusalData,
    ReplayData,
    WriteData,
    with_field,
)
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.events.output import ANY_EVENT, OutputData
from tremula.events.topics import OUTPUT_TOPIC
from tremula.jobs.validation import QUEUE_PREFIX

Data = tuple[Any, ...]

WRITTEN: Final = SYSTEM_TOPICS[events.KV_WRITE_COMMITTED]
SUBMITTED: Final = SYSTEM_TOPICS[events.JOB_SUBMITTED]
_FAILED: Final = SYSTEM_TOPICS[events.HOOK_FAILED]
_DISABLED: Final = SYSTEM_TOPICS[events.HOOK_DISABLED]
_DISABLING: Final = SYSTEM_TOPICS[events.WEBHOOK_DISABLING]
_DEAD: Final = SYSTEM_TOPICS[events.JOB_DEAD]
_REFUSED: Final = SYSTEM_TOPICS[events.VETO_REFUSED]
_OVERRIDDEN: Final = SYSTEM_TOPICS[events.VETO_OVERRIDDEN]
_LOCKS: Final = [topic for topic in SYSTEM_TOPICS.values() if topic.startswith("hooks.lock.")]

_QUOTED_AT: Final = {
    _FAILED: FailedData.ERROR,
    _DISABLED: DisabledData.REASON,
    _DISABLING: DisablingData.ERROR,
    _DEAD: JobData.ERROR,
    _REFUSED: RefusalData.REASON,
    _OVERRIDDEN: OverrideData.REASON,
    **dict.fromkeys(_LOCKS, LockData.VALUE),
}
"""The position of the item that may quote a value, by topic."""
_TRACED: Final = (*_QUOTED_AT, REPLAYED, REDRIVEN, SUBMITTED, KEY_CHANGED, OUTPUT_TOPIC)
# A stored event starts with the header of a four-item array, and the code of its topic.
_HAS_TRACED_EVENT: Final = re.compile(
    b"\x94[%s]" % re.escape(bytes(code for code, name in SYSTEM_TOPICS.items() if name in _TRACED))
).search
# A rule's question is a CloudEvent whose subject is the queue. Its header has only the name of the
# job or signal, which a restart or a refusal leaves nowhere else.
_FIND_SUBJECT: Final = re.compile(rb'"subject": ?"([^"]*)"').search


def has_content(event: Event) -> bool:
    """Check whether an event is of a type that holds, carries or quotes user data."""
    return not event.is_system or event.topic in (WRITTEN, TRIGGERED, *CARRIERS, *_TRACED)


def erased_data(topic: str, data: Sequence[Any]) -> Data:
    """Return the data of an event without its value, in the same layout."""
    if topic == WRITTEN:
        kept = data[WriteData.CREATE_REVISION : WriteData.CAPTURE]
        return (None, *kept, (ERASED, 0, None))
    if topic == TRIGGERED:
        imitated = data[PublishedData.HEADERS][TRIGGERED_TOPIC_HEADER]
        return (b"", ERASED_TYPE, {TRIGGERED_TOPIC_HEADER: imitated})
    if topic == REDRIVEN:
        original = erased_data(data[RedriveData.TOPIC], data[RedriveData.DATA])
        return with_field(data, RedriveData.DATA, original)
    if topic in CARRIERS:
        carried = erased_data(data[CarrierData.TOPIC], data[CarrierData.DATA])
        return with_field(data, CarrierData.DATA, carried)
    if topic == KEY_CHANGED:  # the hook service reads a value that is still current from the store
        return tuple(KeyChange.of(tuple(data)).without_values())
    if topic == OUTPUT_TOPIC:
        output = OutputData.of(tuple(data))
        step, content = output.step and ERASED_TEXT, output.data and ERASED_TEXT
        return tuple(output._replace(step=step, data=content))
    if not topic.startswith("hooks."):
        return (b"", ERASED_TYPE, None, *data[PublishedData.SCHEMA_VERSION :])
    at = _QUOTED_AT.get(topic)
    if at is None or not data[at]:
        return tuple(data)
    text = ERASED_TEXT.encode() if isinstance(data[at], bytes) else ERASED_TEXT
    return with_field(data, at, text)


class Tracer:
    """Follows the values of one erasure to their copies.

    It marks the revision of each event and job that it reaches. Records that name only a revision,
    such as the errors of attempts, are erased if that revision is marked.
    """

    def __init__(
        self, connection: apsw.Connection, erasure: Erasure, origin: int, version: int
    ) -> None:
        """`origin` is the revision of the put that first wrote the erased value.

        Later puts may have kept that value (etcd's `ignore_value`), so all writes of the key from
        there to `erasure.last_revision` are targets. `version` is the entry version: older ones
        find fewer copies.
        """
        self.erasure = erasure
        self._connection = connection
        self._origin = origin
        self._version = version
        self.queues: dict[str, int] = {}
        """The queues of erased jobs, each with the last revision at which a rule may quote one."""
        subject = erasure.subject
        self._question = question_header(subject) if subject else None
        if version < kept_values.SINCE:
            self._question = None
        self._needles: list[bytes] = [msgpack.packb(subject)] if erasure.kind == KEY else []
        if self._question is not None:
            self._needles.append(self._question[1].encode())

    def mark(self, revision: int) -> bool:
        """Record that the event or job at a revision has the value. Return whether that is new."""
        self._connection.execute("INSERT OR IGNORE INTO erasure_marks VALUES(?)", (revision,))
        return self._connection.changes() > 0

    def is_marked(self, revision: object) -> bool:
        """Check whether a revision was marked."""
        query = "SELECT 1 FROM erasure_marks WHERE revision = ?"
        return type(revision) is int and bool(self._connection.execute(query, (revision,)).get)

    def is_after_mark(self, revision: int) -> bool:
        """Check whether this revision or an earlier one was marked."""
        query = "SELECT 1 FROM erasure_marks WHERE revision <= ? LIMIT 1"
        return bool(self._connection.execute(query, (revision,)).get)

    def is_target(self, revision: int, topic: str, key: object) -> bool:
        """Check whether an event is one whose erasure was requested."""
        erasure = self.erasure
        is_write = topic == WRITTEN and key == erasure.subject and revision <= erasure.last_revision
        if erasure.kind == EVENT:
            return revision == erasure.last_revision or (is_write and revision >= self._origin)
        return is_write

    def may_be_in(self, batch: log.Batch) -> bool:
        """Check whether a batch of the log needs decoding."""
        erasure, blob = self.erasure, batch.blob
        has_target = (
            erasure.kind != KEY
            and erasure.first_revision - batch.count < batch.first_revision <= erasure.last_revision
        )
        if self.queues and QUESTION_HEADER.encode() in blob:
            return True
        has_needle = any(needle in blob for needle in self._needles)
        return has_target or has_needle or bool(_HAS_TRACED_EVENT(blob))

    def reaches(self, event: Event) -> bool:
        """Check whether an event holds, carries or may quote a value that is being erased."""
        revision, topic, key, data = event.revision, event.topic, event.key, event.data
        erasure = self.erasure
        if self.is_target(revision, topic, key) or self._may_quote_job(event):
            return True
        if topic == TRIGGERED and erasure.kind == KEY:
            imitated = data[PublishedData.HEADERS][TRIGGERED_TOPIC_HEADER]
            return imitated == WRITTEN and key == erasure.subject and revision < erasure.id
        if topic == REDRIVEN:
            original = event._replace(
                revision=data[RedriveData.REVISION],
                topic=data[RedriveData.TOPIC],
                data=data[RedriveData.DATA],
            )
            return self.reaches(original)
        if topic == KEY_CHANGED:
            change = KeyChange.of(data)
            revisions = filter(None, (change.revision, change.old_revision))
            return any(self.is_target(each, WRITTEN, key) for each in revisions)
        if topic == _FAILED:
            failed_event = data[FailedData.REVISION : FailedData.ATTEMPTS]
            return self.is_target(*failed_event) or self.is_marked(data[FailedData.REVISION])
        if topic == _DEAD:
            return self._reaches_job(event)
        if topic == OUTPUT_TOPIC:
            return self._reaches_output(OutputData.of(data))
        if topic == REPLAYED:
            return self.is_marked(data[ReplayData.REVISION])
        if topic == SUBMITTED:
            return self.is_marked(event.causation_id)
        if topic in (_REFUSED, _OVERRIDDEN):
            return self._reaches_veto_report(event)
        if topic in _LOCKS:
            # The search for what rules made of a job also reads the log before the value.
            first = erasure.first_revision if self.queues else revision
            return (
                erasure.subject in (key, data[LockData.HOLDER_KEY])
                and first <= revision < erasure.id
            )
        # A webhook's last error quotes a response, and does not say to which event.
        if topic == _DISABLING or (
            topic == _DISABLED and is_webhook_error(data[DisabledData.REASON])
        ):
            return self.is_after_mark(revision)
        # A rule with `ask` publishes each write that it checks.
        return (
            self._question is not None
            and revision < erasure.id
            and not event.is_system
            and self._question in event.headers.items()
        )

    def _reaches_job(self, event: Event) -> bool:
        erasure = self.erasure
        job_id = event.data[JobData.ID]
        if self._version < origin_table.SINCE:
            return self.is_marked(job_id)
        # The job may be deleted, and retention may have removed the submissions that led to it.
        is_named = erasure.kind == EVENT and erasure.last_revision in (job_id, event.correlation_id)
        return is_named or self.is_marked(job_id)

    def _reaches_output(self, output: OutputData) -> bool:
        """Use only what the event names, because its job and the submissions may be gone."""
        jobs = (output.id, *output.ancestors)
        if any(self.is_target(each, "", None) or self.is_marked(each) for each in jobs):
            return True
        revision, topic = output.origin_revision, output.origin_topic
        if revision is None:
            return False
        if topic in (None, ANY_EVENT, KEY_CHANGED):
            topic = WRITTEN
        return self.is_target(revision, topic, output.origin_key) or self.is_marked(revision)

    def _reaches_veto_report(self, event: Event) -> bool:
        erasure = self.erasure
        until = erasure.last_revision + 1
        if self._may_repeat_value(event) or erasure.kind == KEY:
            until = erasure.id
        about = event.data[RefusalData.ABOUT if event.topic == _REFUSED else OverrideData.ABOUT]
        is_about_subject = about is not None and about == erasure.subject
        return is_about_subject and erasure.first_revision <= event.revision <= until

    def _may_repeat_value(self, report: Event) -> bool:
        """Check for a refused put. One that keeps the value shows it to the rules again."""
        if self._version < kept_values.SINCE:
            return False
        return report.topic == _REFUSED and report.data[RefusalData.OPERATION] == Operation.PUT

    def _may_quote_job(self, event: Event) -> bool:
        queue = _checked_queue(event) if self.queues else None
        return queue is not None and event.revision <= self.queues.get(queue, 0)


def _checked_queue(event: Event) -> str | None:
    """Return the queue that an objection, an override or a rule's question may be about."""
    data = event.data
    if event.topic == _REFUSED:
        return data[RefusalData.ABOUT] if data[RefusalData.OPERATION] == Operation.JOB else None
    if event.topic == _OVERRIDDEN:
        about = data[OverrideData.ABOUT]
        return about.removeprefix(QUEUE_PREFIX) if about else None
    if event.is_system or QUESTION_HEADER not in event.headers:
        return None
    found = _FIND_SUBJECT(data[PublishedData.PAYLOAD])
    return found[1].decode(errors="replace") if found else None


def is_webhook_error(reason: str | None) -> bool:
    """Check whether the reason for which a handler is disabled quotes a receiver."""
    return (reason or "").startswith(FAILED_FOR_LONG)
