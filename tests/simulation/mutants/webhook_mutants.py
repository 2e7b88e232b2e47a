"""Bugs planted into webhooks, each of which breaks one guarantee."""

import pytest

from cluster.features.webhooks import admin as webhook_admin
from cluster.gateway.webhooks import incoming as incoming_webhooks
from cluster.gateway.webhooks import incoming_events
from cluster.gateway.webhooks.incoming_events import Published
from hooks.configuration import webhook_settings
from hooks.execution.reading.reader import EventReader
from hooks.execution.scheduling.shaping import Shaping
from hooks.execution.work.handler_work import HandlerWork
from hooks.replicated import abandoned, waking
from hooks.replicated import attempt_log as history
from hooks.webhooks import failure_state, formats, incoming_signatures, secret_files, sending
from hooks.webhooks import state as webhook_state
from pubsub.consumer_groups import sleeping
from pubsub.group_state import group_settings
from tests.simulation.mutants.mutant import Mutant, edit
from tremula.client import TrioClient
from tremula.effects import Effect, put
from tremula.values.units import as_duration

QUIET = {
    "faults": {}, "membership_rate": 0.0, "safety_s": 2.0, "clients": 1, "think_s": 0.1,
    "write_share": 0.1, "compact_entries": 0, "clocks_off_ms": 0,
}  # fmt: skip
"""A short run without faults, for bugs that need none."""
WEBHOOKS = {**QUIET, "workloads": ("webhooks",)}
DELIVERIES = {**QUIET, "workloads": ("deliveries",)}


def a_replay_is_looked_for_first(patch: pytest.MonkeyPatch) -> None:
    """The check for a duplicate and the publish are separate requests."""

    async def publish_in_two_steps(
        client: TrioClient,
        path: str,
        known_by: str,
        event: Effect,
        *,
        timeout_ms: int | None = None,
        **_: object,
    ) -> Published:
        place = f"{incoming_events.RECEIVED_PREFIX}{path}/{known_by}"
        found = await client.get(place, timeout=as_duration(timeout_ms))
        if found is not None:
            return Published(found.create_revision + 1, place, None)
        done = await client.txn([], [put(place, b""), event], timeout=as_duration(timeout_ms))
        return Published(int(done.results[1]), place, None)

    patch.setattr(incoming_webhooks, "publish_once", publish_in_two_steps)


def replays_are_forgotten_soon(patch: pytest.MonkeyPatch) -> None:
    """Deliveries are forgotten while their sender still repeats them."""
    patch.setattr(incoming_events, "DEDUPLICATION_MS", 1_000)


WEBHOOK_MUTANTS = [
    *(
        Mutant(edit(name, function, old, new), by, pinned={**WEBHOOKS, "member_ttl_ms": 2_000})
        for name, function, old, new, by in (
            (
                "only_the_first_event_wakes",
                waking.wake_for,
                "log.event_locations(batch)",
                "log.event_locations(batch)[:1]",
                "slept through",
            ),
            (
                "a_resent_event_wakes_nobody",
                waking.wake_for,
                "addressees[group] = None",
                "pass",
                "slept through",
            ),
            (
                "a_group_wakes_after_its_event",
                sleeping._wake_where,
                "(before, value)",
                "(apply.revision, value)",
                "slept through",
            ),
            (
                "a_group_sleeps_with_unread_events",
                sleeping.try_sleep,
                "max(s.revision, p.revision)",
                "0",
                "slept through",
            ),
            (
                "a_sleeping_group_holds_back_retention",
                group_settings.protected_floors,
                "= LOWEST_FLOORS_SQL",
                "= LOWEST_FLOORS_SQL + ' UNION SELECT group_id, revision FROM group_sleepers'",
                "retention waits for the sleeping",
            ),
            (
                "an_enabled_webhook_stays_abandoned",
                abandoned.protect_again,
                "group_control.protect(apply, group, is_used)",
                "pass",
                "retention ignores the protected",
            ),
            (
                "an_abandoned_webhook_holds_back_retention",
                abandoned.abandon,
                "group_control.protect(apply, row.name, False)",
                "pass",
                "retention protects the abandoned",
            ),
            (
                "an_idle_lane_misses_its_event",
                EventReader._wake,
                "work in shared.followers",
                "False",
                "never|did not|missing|overtakes|not finish",
            ),
        )
    ),
    Mutant(
        edit("a_retired_secret_still_signs", secret_files.lines, "now_ms < until_ms", "True"),
        "active secrets|did not happen",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit("a_rotation_has_no_overlap", webhook_admin.rotate, "if until > now_ms", "if False"),
        "active secrets|did not happen",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit("a_batch_has_the_id_of_its_last_event", formats.message_id, "count == 1", "True"),
        "reuses the webhook-id",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "a_key_has_no_queue",
            HandlerWork.accept,
            '"" if self._by_handler else delivery.order_key',
            "str(delivery.revision)",
        ),
        "overtakes",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit("a_final_status_is_retried", webhook_settings.is_final, "status in finals or ", ""),
        "which ended the event",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "a_lost_connection_is_final",
            sending.WebhookSender.run,
            "TryAgain(Redactor(",
            "Refused(Redactor(",
        ),
        "gave up",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "retry_after_is_ignored",
            sending._error_for_response,
            "what,\n        after_ms,",
            "what,\n        None,",
        ),
        "comes too soon",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "an_overloaded_receiver_gets_more",
            sending._error_for_response,
            "response.status in _SLOW_DOWN_STATUSES",
            "False",
        ),
        "ignores the hold",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "a_receiver_cannot_disable",
            sending.WebhookSender.run,
            'directive == "disable"',
            "False",
        ),
        "stayed enabled",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "a_new_url_needs_no_proof",
            webhook_admin.update,
            'merged["url"] != known.definition["url"]',
            "False",
        ),
        "verification|no valid proof",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit("the_breaker_never_opens", Shaping.end, "self.definition.breaker_failures", "0"),
        "ignores the breaker",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "a_success_does_not_end_the_count",
            failure_state.apply_report,
            '"DELETE FROM failing_handlers WHERE name = ?"',
            '"SELECT ?"',
        ),
        "after a success",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "the_warning_gives_no_time",
            failure_state.apply_report,
            "now_ms - warned_ms >= notice_ms",
            "True",
        ),
        "timely warning|after a success",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "recover_skips_its_first_millisecond",
            webhook_admin.recover,
            ">= since_ms",
            "> since_ms",
        ),
        "left dead letter",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "enable_ignores_its_start",
            webhook_admin.enable,
            '"hook.enable", [webhook, start]',
            '"hook.enable", [webhook, None]',
        ),
        "the start",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "the_history_outlives_its_webhook",
            webhook_state.delete,
            "attempt_log.forget(connection, webhook_id)",
            "pass",
        ),
        "was not made",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit("pages_of_the_history_overlap", history.page, "number < ?", "number <= ?"),
        "the history",
        pinned=WEBHOOKS,
    ),
    Mutant(
        edit(
            "an_old_request_is_taken",
            incoming_signatures._recent,
            "abs(now - int(timestamp))",
            "int(timestamp) - now",
        ),
        "a forged request",
        pinned=DELIVERIES,
    ),
    Mutant(
        edit(
            "only_the_first_secret_counts",
            incoming_signatures.signature_problem,
            "in secrets:",
            "in [*secrets][:1]:",
        ),
        "is genuine",
        pinned=DELIVERIES,
    ),
    Mutant(
        edit(
            "a_repetition_gets_no_reply",
            incoming_webhooks.Receiver._publish_and_wait,
            "keep=True",
            "keep=False",
        ),
        "would get no reply",
        pinned=DELIVERIES,
    ),
    Mutant(a_replay_is_looked_for_first, "twice|different replies", pinned=DELIVERIES),
    Mutant(replays_are_forgotten_soon, "twice|four days", pinned=DELIVERIES),
    Mutant(
        edit(
            "a_large_body_is_to_be_retried",
            incoming_webhooks.Receiver.receive,
            "REQUEST_ENTITY_TOO_LARGE",
            "BAD_REQUEST",
        ),
        "expected 413",
        pinned=DELIVERIES,
    ),
]
