"""Hooks and jobs that keep totals, as a new user would write them."""

from dataclasses import dataclass

from tremula import GiveUp, HookContext, Index, JobContext, Subspace, hook, job, put


@dataclass
class Account:
    balance: int = 0
    transfers: int = 0


@dataclass
class Transfer:
    to: str
    cents: int


@hook("bank.count", start="earliest")
def count(context):
    entry = context.client.get(f"totals/{context.key}")
    return put(f"totals/{context.key}", str(int(entry.value) + 1 if entry else 1))


@hook("bank.count_async", start="earliest", loop="asyncio")
async def count_async(context):
    entry = await context.client.get(f"totals/async/{context.key}")
    return put(f"totals/async/{context.key}", str(int(entry.value) + 1 if entry else 1))


@hook("bank.count_all", start="earliest")
def count_all(context):
    entry = context.client.get("totals/all")
    total = int(entry.value) + 1 if entry else 1
    return put("totals/all", total, expected_revision=entry.mod_revision if entry else 0)


@hook("bank.never", start="earliest")
def never(context, revision: int):
    return put("totals/never", 1, expected_revision=revision)


@hook("bank.append", start="earliest", max_attempts=1)
def append(context: HookContext, number: int) -> None:
    """Each event also writes one shared key, so that all of them conflict."""
    key = f"totals/list/{context.key}"
    context.store.put(key, [*(context.store.get(key, list[int]) or []), number])
    context.store.put("totals/appended", (context.store.get("totals/appended", int) or 0) + 1)


@hook("bank.batch", start="earliest", batch_max=8, max_attempts=1)
def add_batch(context: HookContext, numbers: list[int]) -> None:
    total = context.store.get("totals/batches", int) or 0
    context.store.put("totals/batches", total + sum(numbers))


@hook("bank.transfer", start="earliest", max_attempts=1, loop="trio")
async def transfer(context: HookContext, order: Transfer) -> None:
    source = await context.store.get(f"totals/accounts/{context.key}", Account)
    target = await context.store.get(f"totals/accounts/{order.to}", Account)
    if source.balance >= order.cents:
        source.balance -= order.cents
        target.balance += order.cents
    source.transfers += 1
    context.store.put(f"totals/accounts/{context.key}", source)
    await context.store.put(f"totals/accounts/{order.to}", target)


@hook("bank.peek", start="earliest", max_attempts=1)
def peek(context: HookContext, key: str) -> None:
    context.store.put("totals/peeked", context.store.get(key))


@hook("bank.refuse", start="earliest")
def refuse(context: HookContext) -> None:
    context.store.put("totals/refused", context.store.get("totals/missing") or "written")
    raise GiveUp("no")


@job("bank", max_attempts=1)
def add(job: JobContext, amount: int) -> int:
    total = (job.store.get("totals/jobs", int) or 0) + amount
    job.store.put("totals/jobs", total)
    return total


@hook("bank.queue")
def queue_up(context: HookContext) -> None:
    """Give each event the next number."""
    space = Subspace(raw_prefix="totals/queue/")
    queue = context.store.collection(space, [Index("number", int, unique=True)])
    queue.put(context.revision, len(queue.scan("number")))
