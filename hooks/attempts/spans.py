"""The span of an attempt of a handler or an outgoing webhook."""

from collections.abc import Sequence

from hooks.configuration.definition import HandlerDefinition, HandlerType
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed
from tremula.runtime.tasks.tracing import Span, may_record
from tremula.values.traceparent import normalized


def is_passed_on(traceparent: str) -> bool:
    """Return whether an attempt has its event's traceparent, and needs no span. Hot path."""
    return normalized(traceparent) == traceparent and not may_record(traceparent)


def start_attempt(
    handler: HandlerDefinition, deliveries: Sequence[Delivery], number: int
) -> Span | None:
    """Start the span of an attempt, unless none of its events has a traceparent. Hot path."""
    if len(deliveries) == 1 and deliveries[0].event.traceparent is None:
        return None
    parents = [found for each in deliveries if (found := normalized(each.event.traceparent))]
    if not parents:
        return None
    attributes: dict[str, str | int] = {
        "messaging.system": "tremula",
        "messaging.destination.name": deliveries[-1].topic,
        "messaging.batch.message_count": len(deliveries),
        "tremula.handler": handler.name,
        "tremula.handler.type": handler.type.value,
        "tremula.revision": deliveries[-1].event.revision,
        "tremula.attempt": number,
    }
    if handler.type is HandlerType.WEBHOOK and not handler.submits_jobs:
        return Span(f"webhook {handler.name}", "CLIENT", parents, attributes)
    return Span(f"handler {handler.name}", "CONSUMER", parents, attributes)


def end_attempt(span: Span, outcome: Outcome | None) -> None:
    """End the span of an attempt. An outcome of None means that it was stopped."""
    if outcome is None or isinstance(outcome, Postponed):
        span.end(None, {"tremula.outcome": "stopped" if outcome is None else "postponed"})
        return
    error_type = outcome.kind.value if isinstance(outcome, Failed) else None
    attributes = {"tremula.outcome": "succeeded" if error_type is None else "failed"}
    if outcome.exchange and "status" in outcome.exchange[0]:
        attributes["http.response.status_code"] = outcome.exchange[0]["status"]
    span.end(error_type, attributes)
