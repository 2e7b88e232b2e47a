"""Check the recorded requests and the log against the guarantees in docs/reference/webhooks.md.

The webhook workload calls these with a `Receiver`, which has all HTTP requests of one webhook and
that webhook's model (webhook_model.py).

- An event's *position* is its revision or, if it was resent, the revision of that resend.
- An event is *abandoned* when it is skipped or becomes a dead letter.
- The circuit *breaker* pauses a webhook after repeated failures, and then sends single *probes*. A
  *hold* is such a pause after the receiver has reported overload.
- A *tick* is 0.1 s in which the sending node was running.
- Requests with the same fencing token come from one owner of a partition.

`check_requests` covers content, ids, order and retries. The other public functions each check one
feature, such as the breaker or the delivery history. A broken guarantee raises Violation.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

from pubsub.group_state.failed_changes import SUPERSEDED_ERROR
from simulation.node.workloads.committed import CommittedEntry
from simulation.node.workloads.webhooks.webhook_model import (
    Version,
    Webhook,
    is_body_of,
    own_headers,
    signature,
)
from simulation.node.workloads.webhooks.webhook_receiver import ReceivedRequest, Receiver
from simulation.violation import Violation
from tremula.events.event import DisabledData, Event, FailedData, ReplayData
from tremula.values.units import parse_duration

ROUNDING_S: Final = 0.003
"""Nodes count in whole milliseconds."""
HISTORY_MS: Final = 30 * 86_400_000
OVERLOADED: Final = (429, 502, 503, 504)
FAILED_FOR_LONG: Final = "its receiver has failed for long"


def check_requests(receiver: Receiver, cluster_id: str) -> None:
    """Check every request of one webhook by itself, and against the earlier ones."""
    webhook, attempts = receiver.webhook, receiver.attempts
    for request in attempts:
        _check_content(receiver, request, cluster_id)
    replayed = Counter(
        event.data[ReplayData.REVISION]
        for event in webhook.status_events_of("hooks.group.event_replayed")
    )
    if unrequested := replayed - Counter(webhook.resends):
        raise Violation(f"{webhook.name} resent events {list(unrequested)} without a request")
    _check_ids(webhook, attempts)
    _check_final_failures(webhook, attempts)
    _check_order(webhook, attempts)
    _check_retries(webhook, attempts)
    _check_holds(webhook, attempts)


def _check_content(receiver: Receiver, request: ReceivedRequest, cluster_id: str) -> None:
    """Check that one of the webhook's definitions explains the URL, signature and body.

    The sending node may lag, so every definition within the request's `revision_range` counts.
    """
    webhook = receiver.webhook
    states = webhook.states_between(*request.revision_range)
    versions = [webhook.versions[each.version] for each in states if each.version is not None]
    if not any(state.is_enabled and state.version is not None for state in states):
        raise _violation(webhook, request, "was sent while the webhook was disabled or deleted")
    if request.in_file is not None:
        versions = [request.in_file]
    versions = [version for version in versions if _has_settings(request, version.settings)]
    if not versions:
        raise _violation(webhook, request, "has the URL or headers of other settings")
    proofs = receiver.verifications[request.url]
    if (
        all(each.needs_verification for each in versions)
        and min(proofs, default=math.inf) > request.began
    ):
        raise _violation(webhook, request, "was sent before the receiver passed the verification")
    if not any(is_signed(webhook, request, version) for version in versions):
        raise _violation(webhook, request, "is not signed with exactly the active secrets")
    positions = request.positions
    if positions != sorted(positions) or len(positions) > webhook.settings.get("batch_max", 1):
        raise _violation(webhook, request, "is a batch that is too large or out of order")
    if any(each not in webhook.events for each in positions):
        raise _violation(webhook, request, "has an event from outside the life of the webhook")
    events = [webhook.events[position] for position in positions]
    if any(True not in webhook.verdicts(event) for event in events):
        raise _violation(webhook, request, "has an event that the pattern or filter excludes")
    headers, body = request.headers, request.body
    if not any(is_body_of(events, each.settings, cluster_id, headers, body) for each in versions):
        raise _violation(webhook, request, f"has a wrong body: {body!r}")


def _has_settings(request: ReceivedRequest, settings: Mapping[str, Any]) -> bool:
    wanted = own_headers(settings)
    found = {name: request.headers.get(name) for name in wanted}
    return request.url == settings["url"] and found == wanted


def is_signed(webhook: Webhook, request: ReceivedRequest, version: Version) -> bool:
    """Return whether a request has the time, and one signature for each active secret."""
    if request.headers["webhook-timestamp"] != str(request.wall_ms // 1000):
        return False
    signatures, unknown = request.headers.get("webhook-signature", "").split(), 0
    for text, earliest_end_ms, latest_end_ms in version.secrets:
        if request.wall_ms >= latest_end_ms:
            continue
        if text is None:
            unknown += 1
        elif (
            expected := signature(text, webhook.name, request.headers, request.body)
        ) in signatures:
            signatures.remove(expected)
        elif request.wall_ms < earliest_end_ms:
            return False
    return len(signatures) <= unknown


def _check_ids(webhook: Webhook, attempts: list[ReceivedRequest]) -> None:
    """Check that two requests have the same `webhook-id` exactly if they have the same events."""
    ids: dict[tuple[int, ...], str] = {}
    contents: dict[str, tuple[int, ...]] = {}
    for request in attempts:
        webhook_id = request.headers["webhook-id"]
        content = tuple(webhook.events[position].revision for position in request.positions)
        if ids.setdefault(content, webhook_id) != webhook_id:
            raise _violation(webhook, request, "has another webhook-id than the earlier attempt")
        if contents.setdefault(webhook_id, content) != content:
            raise _violation(webhook, request, f"reuses the webhook-id of {contents[webhook_id]}")


def _check_order(webhook: Webhook, attempts: list[ReceivedRequest]) -> None:
    """Check that no event is sent before earlier ones of its key are accepted or abandoned."""
    settled: dict[int, float] = {}
    for request in attempts:
        if request.is_accepted or _ends_attempts(webhook, request):
            for position in request.positions:
                settled[position] = min(request.ended, settled.get(position, math.inf))
    for event in webhook.status_events_of("hooks.hook.failed"):
        if event.data[FailedData.ERROR] == SUPERSEDED_ERROR:  # it is abandoned without a request
            settled.setdefault(event.data[FailedData.REVISION], 0)
    queues: defaultdict[str | None, list[int]] = defaultdict(list)
    for position, event in webhook.expected_events().items():
        queues[_order_key(webhook, event)].append(position)
    for request in attempts:
        positions = request.positions
        for position in positions:
            for earlier in queues[_order_key(webhook, webhook.events[position])]:
                if earlier >= position:
                    break
                if earlier not in positions and settled.get(earlier, math.inf) > request.began:
                    raise _violation(webhook, request, f"overtakes event {earlier}")


def _order_key(webhook: Webhook, event: Event) -> str | None:
    return None if webhook.settings.get("order_by") == "handler" else event.key


def _is_final(webhook: Webhook, request: ReceivedRequest) -> bool:
    response = request.response
    return response is not None and (
        request.directive == "abort-message" or webhook.is_final(response.status)
    )


def _ends_attempts(webhook: Webhook, request: ReceivedRequest) -> bool:
    """Return whether a failure of this request ends the attempts at its event."""
    is_last = request.context.attempt > len(webhook.settings["backoff"])
    is_alone = len(request.positions) == 1
    return webhook.on_failure != "block" and is_alone and (is_last or _is_final(webhook, request))


def _check_retries(webhook: Webhook, attempts: list[ReceivedRequest]) -> None:
    """Check which responses are retried, and how soon, while a partition keeps its owner."""
    backoffs_s = [parse_duration(text) / 1000 for text in webhook.settings["backoff"]]
    wanted = webhook.expected_events()
    previous: dict[tuple[int, int], ReceivedRequest] = {}  # by fencing token and position
    for request in attempts:
        number = request.context.attempt
        for position in request.positions:
            before = previous.get((request.context.fencing_token, position))
            previous[request.context.fencing_token, position] = request
            if position in wanted and number > (
                1 if before is None else before.context.attempt + 1
            ):
                raise _violation(webhook, request, "skips an attempt")
            if before is None:
                continue
            # The breaker's probes use no attempts, so even the last number may repeat.
            may_repeat = number == before.context.attempt and not _is_final(webhook, before)
            is_ended = before.is_accepted or (_ends_attempts(webhook, before) and not may_repeat)
            if before.is_complete and is_ended:
                raise _violation(webhook, request, f"repeats {before}, which ended the event")
            if number == before.context.attempt + 1 and not _may_end_pause(
                webhook, before, request
            ):
                backoff_s = backoffs_s[min(number - 1, len(backoffs_s)) - 1]
                if before.is_complete:
                    backoff_s = max(backoff_s, before.retry_after_s)
                if request.sent_s < before.ended_s + backoff_s - ROUNDING_S:
                    raise _violation(webhook, request, f"comes too soon after {before}")


def _check_holds(webhook: Webhook, attempts: list[ReceivedRequest]) -> None:
    """Check that a node sends nothing for a while after the receiver reports overload."""
    by_service: defaultdict[int, list[ReceivedRequest]] = defaultdict(list)
    for request in attempts:
        by_service[id(request.context.clients)].append(request)  # a reload creates a new service
    for requests in by_service.values():
        failures = [request for request in requests if not request.is_accepted or request.directive]
        for held in failures:
            if (
                held.response is None
                or held.response.status not in OVERLOADED
                or not held.is_complete
            ):
                continue
            earlier = (each for each in failures if each.ended < held.ended)
            if any(each.ended_tick >= held.sent_tick - 1 for each in earlier):
                continue  # attempts that were running when the breaker opened do not count
            until_s = held.ended_s + (held.retry_after_s or _breaker_open_s(webhook)) - ROUNDING_S
            for request in requests:
                is_early = request.sent_tick > held.ended_tick + 1 and request.sent_s < until_s
                if is_early and not _may_end_pause(webhook, held, request):
                    raise _violation(webhook, request, f"ignores the hold after {held}")


def _may_end_pause(webhook: Webhook, before: ReceivedRequest, request: ReceivedRequest) -> bool:
    """Return whether the webhook may have got a new URL, or was enabled, between two requests."""
    states = webhook.states_between(before.revision_range[0], request.revision_range[1])
    versions = [webhook.versions[each.version] for each in states if each.version is not None]
    urls = {each.settings["url"] for each in versions}
    return len(urls) > 1 or any(new.is_enabled > old.is_enabled for old, new in pairwise(states))


def _breaker_open_s(webhook: Webhook) -> float:
    return parse_duration(webhook.settings["breaker_open"]) / 1000


def _check_final_failures(webhook: Webhook, attempts: list[ReceivedRequest]) -> None:
    """Check that an event is abandoned only after a final response or its last attempt."""
    wanted = webhook.expected_events()
    verdict = "skipped" if webhook.on_failure == "skip" else "dead_letter"
    last = {
        (request.positions[0], request.context.attempt)
        for request in attempts
        if _ends_attempts(webhook, request) and not (request.is_accepted and request.is_complete)
    }
    for event in webhook.status_events_of("hooks.hook.failed"):
        position = event.data[FailedData.REVISION]
        number = event.data[FailedData.ATTEMPTS]
        error = event.data[FailedData.ERROR]
        outcome = event.data[FailedData.VERDICT]
        if position not in wanted and "does not match the current pattern" in error:
            continue
        if error == SUPERSEDED_ERROR and _is_overtaken(webhook, position):
            continue
        if (position, number) not in last or outcome != verdict:
            raise Violation(f"{webhook.name} gave up {position} at attempt {number}: {error}")


def _is_overtaken(webhook: Webhook, position: int) -> bool:
    """Return whether an event is redriven, and its key has got a later one before that."""
    own = webhook.events[position]
    earlier = (event for at, event in webhook.events.items() if at < position)
    return any(each.key == own.key and each.revision > own.revision for each in earlier)


def check_disabling(receiver: Receiver, receivers: Iterable[Receiver]) -> None:
    """Check that `webhook-delivery: disable` disables the webhook, and that nothing else does so
    early.

    The last response to a deleted webhook may disable its successor of the same name.
    """
    webhook = receiver.webhook
    disabling = [request for request in receiver.attempts if request.directive == "disable"]
    for request in disabling:
        states = webhook.states_between(request.revision_range[1], request.ended_revision)
        if request.is_complete and all(
            each.is_enabled and each.version is not None for each in states
        ):
            raise _violation(webhook, request, "asked to disable the webhook, which stayed enabled")
    reasons = [
        str(event.data[DisabledData.REASON])
        for event in webhook.status_events_of("hooks.hook.disabled")
    ]
    same_name = (each for each in receivers if each.webhook.name == webhook.name)
    requested = sum(
        request.directive == "disable" for each in same_name for request in each.attempts
    )
    if sum("webhook-delivery" in reason for reason in reasons) > requested:
        raise Violation(f"{webhook.name} was disabled by a response that did not request it")
    if "disable_after" not in webhook.settings and any(FAILED_FOR_LONG in each for each in reasons):
        raise Violation(f"{webhook.name} was disabled before it had failed for five days")


def check_breaker(receiver: Receiver, healthy_since_s: float) -> None:
    """Check when the breaker opens, for a webhook that sends one request at a time."""
    webhook = receiver.webhook
    failures, is_exact = 0, False  # consecutive; whether the breaker has the same count
    for before, request in pairwise(receiver.attempts):
        has_moved = before.context.fencing_token != request.context.fencing_token
        if not before.is_complete or has_moved or _may_end_pause(webhook, before, request):
            failures, is_exact = 0, False
            continue
        failures, is_exact = (0, True) if before.is_accepted else (failures + 1, is_exact)
        is_open = request.sent_s >= before.ended_s + _breaker_open_s(webhook) - ROUNDING_S
        is_retry = request.context.attempt == before.context.attempt + 1
        if failures >= webhook.settings["breaker_failures"]:
            if not is_open:
                raise _violation(webhook, request, f"ignores the breaker after {failures} failures")
        elif is_open and is_exact and is_retry and before.sent_s > healthy_since_s:
            raise _violation(webhook, request, f"was held back after only {failures} failures")


def check_long_failure(webhook: Webhook, entries: Mapping[int, CommittedEntry]) -> None:
    """Check the warning: after four fifths of `disable_after`, and a fifth before disabling."""
    limit_ms = parse_duration(webhook.settings["disable_after"])
    counted_from, warning = webhook.status_events[0], None

    def elapsed_ms(first: Event, last: Event) -> float:
        if first.log_index not in entries or last.log_index not in entries:
            return math.inf
        return entries[last.log_index].elapsed_ms - entries[first.log_index].elapsed_ms

    for event in webhook.status_events:
        if event.topic == "hooks.hook.enabled":
            counted_from, warning = event, None
        elif event.topic == "hooks.webhook.disabling":
            warning, (_, since_ms, until_ms, _) = event, event.data
            failed_ms = min(event.wall_ms - since_ms, elapsed_ms(counted_from, event))
            if failed_ms < limit_ms * 4 // 5 or until_ms != event.wall_ms + limit_ms // 5:
                raise Violation(f"{webhook.name} has an early or wrong warning: {event.data}")
        elif event.topic == "hooks.hook.disabled" and (
            warning is None or elapsed_ms(warning, event) < limit_ms // 5
        ):
            raise Violation(f"{webhook.name} was disabled without a timely warning")


def missing_positions(receiver: Receiver) -> list[int]:
    """Return the positions of expected events that were neither accepted nor abandoned."""
    done = {
        event.data[FailedData.REVISION]
        for event in receiver.webhook.status_events_of("hooks.hook.failed")
    }
    done.update(*(request.positions for request in receiver.attempts if request.is_accepted))
    return [position for position in receiver.webhook.expected_events() if position not in done]


def check_history(receiver: Receiver, rows: Sequence[Mapping[str, Any]], now_ms: int) -> list[int]:
    """Check that each row of `deliveries` is one real attempt, newest first.

    Return the positions of the expected events whose last attempt has no row yet.
    """
    webhook = receiver.webhook
    numbers = [row["number"] for row in rows]
    is_whole = all(each.wall_ms > now_ms - HISTORY_MS for each in receiver.attempts)  # clocks jump
    if numbers != (list(range(len(rows), 0, -1)) if is_whole else sorted(set(numbers))[::-1]):
        raise Violation(f"the history of {webhook.name} has a gap, a repetition or a wrong order")
    requests: defaultdict[tuple[object, ...], list[ReceivedRequest]] = defaultdict(list)
    for request in receiver.attempts:
        webhook_id, context = request.headers["webhook-id"], request.context
        status = request.response and request.response.status
        requests[webhook_id, context.event.revision, context.attempt, status].append(request)
    recorded: set[int] = set()
    matched: defaultdict[tuple[object, ...], int] = defaultdict(int)
    for row in rows:
        if "status" not in row:  # there was no response
            continue
        key = (row["id"], row["revision"], row["attempt"], row["status"])
        matched[key] += 1
        if matched[key] > len(requests[key]):
            raise Violation(
                f"the history of {webhook.name} has an attempt that was not made: {row}"
            )
        recorded.update(*(request.positions for request in requests[key] if request.is_accepted))
    attempts = {(row["revision"], row["attempt"]) for row in rows if "error" in row}
    for event in webhook.status_events_of("hooks.hook.failed"):
        position = event.data[FailedData.REVISION]
        number = event.data[FailedData.ATTEMPTS]
        if (webhook.events[position].revision, number) in attempts:
            recorded.add(position)
    return [
        position for position in webhook.expected_events() if is_whole and position not in recorded
    ]


def _violation(webhook: Webhook, request: ReceivedRequest, what: str) -> Violation:
    return Violation(f"{webhook.name}: {request} {what}")
