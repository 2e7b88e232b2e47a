"""Finite programs with long chains, for nodes and for workers."""

from concurrent.futures import ThreadPoolExecutor

import tremula
from tremula import Effect, HookContext, hook
from tremula.effects import publish_later, put

STEPS = 20
WRITES = "hooks.kv.write_committed"


def rewrite(context: HookContext, key: str, step: int) -> None:
    entry = context.client.get(key)
    assert entry is not None
    context.client.put(key, step, expected_revision=entry.mod_revision)


@hook(WRITES, filter='event.key.startsWith("long/")', start="earliest", max_hops=STEPS)
def machine(context: HookContext) -> Effect | None:
    key, step = str(context.key), int(context.content()) + 1
    if step > STEPS:
        return None
    if key == "long/effect":
        context.store.get(key)
        return put(key, step)
    if key == "long/store":
        context.store.get(key)
        context.store.put(key, step)
    elif key == "long/client":
        rewrite(context, key, step)
    else:
        with ThreadPoolExecutor() as pool:
            pool.submit(rewrite, context, key, step).result()
    return None


@hook(WRITES, filter='event.key.startsWith("long/")', start="earliest")
def observer(context: HookContext) -> None:
    context.client.put(f"seen/{context.key}", context.content())


@hook(WRITES, filter='event.key.startsWith("short/")', start="earliest")
def undeclared(context: HookContext) -> Effect | None:
    key, step = str(context.key), int(context.content()) + 1
    if step > STEPS:
        return None
    if key == "short/effect":
        context.store.get(key)
        return put(key, step)
    rewrite(context, key, step)
    return None


@hook("tick", start="earliest")
def ticker(context: HookContext) -> Effect:
    left = int(context.content())
    return publish_later("tick", left - 1, delay="1s") if left else put("ticked", STEPS)


@tremula.job(queue="chores", name="chore")
def chore(job: tremula.JobContext) -> Effect:
    job.client.put("job/client", STEPS)
    return put("job/effect", STEPS)


@tremula.workflow(queue="chores", name="flow")
async def flow(run: tremula.Run) -> None:
    def write() -> Effect:
        with tremula.open_client() as client:
            client.put("step/client", STEPS)
        return put("step/effect", STEPS)

    await run.sleep("pause", "1s")
    await run.step("write", write)
