"""Bugs planted into consumers, delayed events, deduplication and the cap on the whole log."""

from cluster.core.machine import idempotency
from cluster.core.server.idle_groups import IdleGroups
from hooks.execution.reading.reader import EventReader
from pubsub import retention
from pubsub.consumer_groups import competing_leases
from pubsub.consumer_groups.losses import LossCounter
from pubsub.consumption import Consumption
from pubsub.publishing import delayed, message_ids
from simulation.node.models.deduplication import SHORT_WINDOWS
from tests.simulation.mutants.mutant import Mutant, edit
from tests.simulation.mutants.webhook_mutants import QUIET, WEBHOOKS
from tremula.client.api.groups.competing import CompetingIntake
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.groups.partitioned import PartitionedIntake

PARTITIONED = {**QUIET, "safety_s": 4.0, "workloads": ("partitioned",)}
COMPETING = {**QUIET, "workloads": ("competing",)}
DELAYED = {**QUIET, "workloads": ("later",)}
OUTAGES = {**DELAYED, "faults": {"majority": 1.0}, "fault_rate": 1.0, "safety_s": 4.0}
EXPIRING = {**QUIET, "workloads": ("publishers",), "limits": SHORT_WINDOWS, "safety_s": 3.0}
RETAINED = {**QUIET, "workloads": ("retained",)}

LONG = {"safety_s": 12.0}  # floors advance every five seconds

CONSUMER_MUTANTS = [
    Mutant(
        edit("an_idle_stream_misses_its_event", IdleGroups._wake_matching,
             "self._index.matching(topic)", "()"),
        "slept through|never completed", pinned=PARTITIONED,
    ),
    Mutant(
        edit("a_stream_forgets_its_last_event", Consumption.following, "self.matched_to", "0"),
        "slept through", pinned=PARTITIONED | LONG,
    ),
    Mutant(
        edit("an_idle_lane_forgets_its_last_event", EventReader.idle_readers,
             "work.matched_to", "0"),
        "slept through", pinned=WEBHOOKS | LONG,
    ),
    Mutant(
        edit("automatic_acks_are_not_sent", Consumer.__anext__, "last.ack_nowait()", "pass"),
        "was not acknowledged", pinned=PARTITIONED,
    ),
    Mutant(
        edit("an_automatic_ack_comes_first", Consumer.__anext__,
             "self._last = delivery", "self._auto_ack and delivery.ack_nowait()"),
        "never completed", pinned=PARTITIONED,
    ),
    Mutant(
        edit("a_nack_has_no_delay", PartitionedIntake.redeliver, "* 0.001", "* 0.0001"),
        "before its delay", pinned=PARTITIONED,
    ),
    Mutant(
        edit("leases_are_not_extended", CompetingIntake._extend_leases,
             "self._leased.lease_s / 8", "self._leased.lease_s * 8"),
        "was not extended", pinned=COMPETING,
    ),
    Mutant(
        edit("a_lost_delivery_stays_valid", CompetingIntake._send,
             "[item for item, _, _ in batch]", "[i for i, _, _ in batch if i[2] != 'extend']"),
        "is still valid", pinned=COMPETING,
    ),
    Mutant(
        edit("a_leased_event_cannot_be_skipped", competing_leases.take,
             "first_revision <= ?", "first_revision < ?"),
        "the result of skipping", pinned=COMPETING,
    ),
    Mutant(
        edit("expired_keys_keep_their_space", idempotency.expire, "] += size", "] = size"),
        "the space of idempotency keys", pinned=EXPIRING,
    ),
    Mutant(
        edit("message_ids_are_forgotten_early", message_ids.forget, "_MS - 1", "_MS"),
        "new events with the message id", pinned=EXPIRING,
    ),
    Mutant(
        edit("delayed_events_come_in_order_of_id", delayed.publish,
             "_DUE,", '_DUE.replace("USING(id) ORDER BY due, id", "USING(id) ORDER BY id"),'),
        "the delayed events that were published", pinned=OUTAGES,
    ),
    Mutant(
        edit("the_timer_waits_for_the_last_event", delayed.next_due,
             "min(due_ms) F", "max(due_ms) F"),
        "the timer of delayed.publish", pinned=DELAYED,
    ),
    Mutant(
        edit("the_cap_waits_for_groups", retention._limit, "not rule.is_cap", "True"),
        "the events under the cap", pinned=RETAINED,
    ),
    Mutant(
        edit("the_cap_reports_a_group_again", retention._report_lost_events,
             "if new or", "if False and"),
        "the cap's reports", pinned=RETAINED,
    ),
    Mutant(
        edit("losses_are_not_added_up", LossCounter.store,
             "_ADD_SQL", "_ADD_SQL.replace('events + ?2', '?2')"),
        "lost to the cap", pinned=RETAINED,
    ),
]  # fmt: skip
