"""A chain of handlers for the tracing tests. Run as a program, it is a client with its own SDK."""

import sys

from tremula import Effect, HookContext, hook, job, open_client, publish, submit

SECRET = "a-value-that-no-span-may-contain"


@hook("hooks.kv.*", start="earliest", max_attempts=2)
def on_order(context: HookContext) -> list[Effect]:
    if not (context.event.key or "").startswith("orders/"):
        return []
    if context.attempt == 1:
        raise ValueError(SECRET)
    context.client.publish("audit.order", SECRET)
    return [submit("billing", "charge", SECRET)]


@job("billing")
def charge(context: HookContext) -> list[Effect]:
    return [submit("mail", "send", SECRET)]


def main(endpoint: str) -> None:
    """Write a key inside a span, and work on the jobs that follow."""
    from opentelemetry import trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    tracer = trace.get_tracer("shop")

    @job("mail")
    def send(context: HookContext) -> list[Effect]:
        with tracer.start_as_current_span("smtp"):
            client.publish("smtp.used", b"")
        return [publish("mail.sent", SECRET)]

    with open_client(endpoint) as client:
        with tracer.start_as_current_span("checkout"):
            client.put(f"orders/{SECRET}", SECRET)
        client.work("mail", [send])


if __name__ == "__main__":
    main(sys.argv[1])
