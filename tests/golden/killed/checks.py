"""Compare a running cluster with the record of an old release's replies."""

from cluster.core.raft.entry_format import VERSION
from tests.golden.killed import flows
from tests.golden.killed.archive import Record, SeenEvent
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, working
from tremula import TrioClient
from tremula.events.event import Event

OLD_MEMBER = "old"
NEW_MEMBER = "new"
HOUR_MS = 3_600_000


def as_seen(event: Event) -> SeenEvent:
    return SeenEvent(event.revision, event.topic, event.key, event.log_index)


async def read_log(client: TrioClient, position: int, pattern: str | None = None) -> list[Event]:
    log: list[Event] = []
    while True:
        events, position, newest = await client.read_events(position, pattern=pattern)
        log += events
        if position > newest:
            return log


async def check_events(client: TrioClient, record: Record) -> None:
    """The log is as it was read, and each revision or job id in a response is that of its event."""
    log = {event.revision: event for event in await read_log(client, 1)}
    assert [as_seen(event) for event in log.values()][: len(record.events)] == record.events
    for call in record.acknowledged("put") + record.acknowledged("delete"):
        assert log[call.result].key == call.args[0]
    for call in record.acknowledged("publish"):
        event = log[call.result]
        assert [event.topic, event.key, event.payload] == call.args[:3]
    for call in record.acknowledged("job.submit"):
        queue, name, *_ = call.args
        job_id, _ = call.result
        assert log[job_id].data[:3] == (queue, job_id, name)


async def check_keys(client: TrioClient, record: Record) -> None:
    """Each key is as its last write left it, unless that write's outcome is unknown."""
    writes = [call for call in record.calls if call.name in ("put", "delete")]
    last = {call.args[0]: call for call in writes if call.outcome != "rejected"}
    for key, call in last.items():
        if call.outcome == "unknown":
            continue
        if call.name == "delete" or key.endswith("/expiring"):
            await until(lambda key=key: _is_absent(client, key), f"{key} is gone")
        else:
            entry = await client.get(key)
            assert (entry.value, entry.mod_revision) == (call.args[1], call.result)
    for call in record.sent("batch") + record.sent("txn"):
        _, key, value = call.args[0 if call.name == "batch" else 1][0]
        entry = await client.get(key)
        if call.outcome == "acknowledged":
            assert entry.value == value
        elif call.outcome == "rejected":
            assert entry is None
    for call in record.acknowledged("increment"):
        assert int((await client.get(call.args[0])).value) == call.args[1]


async def _is_absent(client: TrioClient, key: str) -> bool:
    return await client.get(key) is None


async def check_leases(client: TrioClient, record: Record) -> None:
    for call in record.acknowledged("lease.grant"):
        assert await client.request("lease.get", [call.result]) is not None
    for call in record.acknowledged("lock.acquire"):
        token, _ = call.result
        assert (await client.get(call.args[0])).create_revision == token


async def check_repetitions(client: TrioClient, record: Record) -> None:
    """A request that is sent again with its idempotency key gets its first result."""
    for call in record.acknowledged("idempotent"):
        assert await client.request("idempotent", call.args) == call.result


async def finish_timers(client: TrioClient, record: Record) -> None:
    """A timer is either still pending with its id, or has been published once."""
    pending = {each.key: each.id for each in (await client.delayed_events()).events}
    fired = []
    for call in record.acknowledged("publish_later"):
        _, key, *_ = call.args
        if (call.args[6] or 0) > HOUR_MS:
            assert pending[key] == call.result
        else:
            fired.append(key)

    async def published() -> list[str] | None:
        keys = [event.key for event in await read_log(client, 1, "timers") if event.key in fired]
        return keys if set(keys) == set(fired) else None

    assert sorted(await until(published)) == sorted(fired)


async def finish_hook(client: TrioClient, record: Record) -> None:
    sent = [call for call in record.acknowledged("publish") if call.args[0] == "orders.sent"]
    await client.wait_handled("shipping", max(call.result for call in sent), timeout=LONG)


async def finish_deliveries(client: TrioClient, record: Record) -> None:
    """A new member gets each event and job that was not settled, and none that was."""
    accepted: dict[str, set[int]] = {}
    for call in record.acknowledged("job.submit"):
        accepted.setdefault(f"job.{call.args[0]}", set()).add(call.result[0])
    for call in record.acknowledged("publish"):
        if call.args[0].endswith(".new"):
            accepted.setdefault(call.args[0].removesuffix(".new"), set()).add(call.result)
    ended, uncertain = _settled(record)
    await client.request("group.leave", [OLD_MEMBER])
    for group, ids in accepted.items():
        delivered = await _drain(client, group, ids - ended - uncertain)
        assert not delivered & ended, group


def _settled(record: Record) -> tuple[set[int], set[int]]:
    """Return the events and jobs that have ended, and those whose outcome is not in the record."""
    ended: set[int] = set()
    uncertain: set[int] = set()
    for call in record.sent("group.settle"):
        _, _, answers, effects = call.args
        is_certain = call.outcome == "acknowledged" and not effects  # effects can be rejected
        ids = [event_id for event_id, _, verdict, _ in answers if verdict != "nack"]
        (ended if is_certain else uncertain).update(ids)
    for call in record.sent("job.cancel"):
        (ended if call.outcome == "acknowledged" else uncertain).update(call.args[1])
    for call in record.acknowledged("job.submit"):
        if "delay_ms" in call.args[5]:
            uncertain.add(call.result[0])
    for call in record.acknowledged("job.change"):  # it has removed the delay
        uncertain.difference_update(call.args[1])
    return ended, uncertain


async def _drain(client: TrioClient, group: str, expected: set[int]) -> set[int]:
    """Acknowledge what a group delivers until `expected` is among it."""
    delivered: set[int] = set()

    async def has_all() -> bool:
        token, _, items, *_ = await client.request(
            "group.fetch", [group, NEW_MEMBER, 99, 99_999, 0]
        )
        ids = [item[1][0] for item in items]
        if ids:
            answers = [[each, token, "ack", None] for each in ids]
            await client.request("group.settle", [group, NEW_MEMBER, answers, []])
        delivered.update(ids)
        return expected <= delivered

    await client.request("group.join", [group, NEW_MEMBER, HOUR_MS])
    await until(has_all, lambda: f"{group} delivers {expected - delivered}")
    return delivered


async def finish_runs(client: TrioClient, record: Record, endpoint: str) -> None:
    """Runs keep their ids, and continue from their journals in today's worker."""
    started = record.acknowledged("run.start")
    if not started:
        return
    finished = {call.args[0] for call in record.acknowledged("run.finish")}
    suspended = {call.args[0] for call in record.acknowledged("run.suspend")}
    group = client.group(f"job.{flows.QUEUE}")
    for member in (await group.describe())["members"]:  # sooner than its session would expire
        await client.request("group.leave", [member["member"]])
    async with working(endpoint, *flows.FLOWS.values()):
        for call in started:
            if call.result in finished:
                continue  # it is kept only for a while, and `check_events` has seen its end
            run = client.job(flows.QUEUE, call.result)
            await client.request(
                "workflow.signal",
                [flows.QUEUE, "go", b'"late"', "application/json", None, run.id, True],
            )
            worker, packed, signal = await run.wait(timeout=LONG)
            assert packed == 7
            if run.id in suspended:
                assert (worker, signal) == ("old", "late")


async def check_everything(client: TrioClient, record: Record, endpoint: str) -> None:
    """Check what was acknowledged, write something new, and finish the work in flight."""
    assert (await client.status())["entry_version"] == VERSION
    await check_events(client, record)
    await check_keys(client, record)
    await check_leases(client, record)
    await check_repetitions(client, record)
    assert await client.put("new", b"") > record.events[-1].revision
    await finish_deliveries(client, record)
    await finish_runs(client, record, endpoint)
    await finish_timers(client, record)
    await finish_hook(client, record)
