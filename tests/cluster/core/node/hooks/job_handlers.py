"""A handler that runs as a job for each event, and writes a key that names the event."""

from tremula import Effect, HookContext, hook, put


@hook("work.*", execution_mode="job", max_attempts=6, start="earliest")
async def in_jobs(context: HookContext) -> list[Effect]:
    """Effects are applied once, however often this runs."""
    return [put(f"done/{context.revision}/{context.key}", b"")]
