"""A hook that starts a workflow, for a node or a worker. The variable PLACE names its queue."""

import os

from opentelemetry import trace  # as many libraries do, although the program may have no SDK

from tremula import Effect, HookContext, Run, hook, publish, start_workflow, workflow

PLACE = os.environ["PLACE"]

if PLACE == "own_sdk":
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)


def refuse() -> None:
    raise ValueError("refused")


@workflow(PLACE)
async def fulfil(run: Run) -> None:
    try:
        await run.step("charge", refuse, raises=ValueError)
    except ValueError:
        await run.step("ship", publish, "shipped", b"")


@hook("hooks.kv.*", name=f"{PLACE}.on_order", start="earliest")
def on_order(context: HookContext) -> list[Effect]:
    return [start_workflow(fulfil)] if context.event.key == PLACE else []
