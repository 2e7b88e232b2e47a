"""The Python handlers and jobs of the soak. Each replies to its event by writing a key."""

from tremula import Effect, HookContext, hook, job, put, respond


def _done(context: HookContext) -> Effect:
    return put(f"done/{context.event.payload.decode()}", b"", ttl="1m")


@hook("python.sync")
def in_thread(context: HookContext) -> Effect:
    context.client.get("kv/0")
    return _done(context)


@hook("python.async", filter='event.key != "skip"', max_attempts=4)
async def in_loop(context: HookContext) -> Effect:
    if context.attempt == 1 and context.revision % 10 == 0:
        raise ValueError("an intended failure, which is retried")
    return _done(context)


@hook("python.job", execution_mode="job", queue="nodes")
async def as_job(context: HookContext) -> Effect:
    return _done(context)


@hook("python.failing", max_attempts=1)
async def failing(context: HookContext) -> Effect:
    if not context.delivery.redrives:
        raise ValueError("an intended failure, which becomes a dead letter")
    return _done(context)


@hook("ask.price")
async def answer(context: HookContext) -> Effect:
    return respond(context.event, context.event.payload)


@job("nodes")
def echo(context: HookContext) -> object:
    return context.content()
