"""Which code has a hazard, and what `strict` does with it."""

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
import trio

from tremula import (
    Change,
    HazardError,
    HookContext,
    JobContext,
    Retry,
    Snooze,
    compare,
    delete,
    hook,
    increment,
    job,
    publish_later,
    put,
    txn,
)
from tremula.limits.events import HAZARD_REPEAT_MS
from tremula.runtime.calls.hazard_reporter import HazardReporter
from tremula.testing import FakeCluster
from tremula.values.hazards import Hazard


def put_with_client(context: HookContext, change: Change) -> None:
    if context.store.get(change.key) == 1:
        context.client.put(change.key, 2)


Action = Callable[[HookContext, Change], Any]
HAZARDS: list[tuple[str, Action]] = [
    ("blind_write", lambda context, change: context.store.put(change.key, 2)),
    ("blind_write", lambda context, change: context.store.delete(change.key)),
    ("blind_write", lambda context, change: context.client.put(change.key, 2) and None),
    ("blind_write", lambda context, change: put(change.key, 2)),
    ("blind_write", lambda context, change: increment(change.key)),
    ("blind_write", lambda context, change: put(change.key, 1 + context.store.count(prefix="k/"))),
    ("blind_write", lambda context, change: txn([], [put(change.key, 2)])),
    ("blind_write", lambda context, change: context.client.batch([put(change.key, 2)]) and None),
    ("blind_write", put_with_client),
    ("unvalidated_read", lambda context, change: context.client.get("absent")),
    (
        "unvalidated_read",
        lambda context, _: put(
            f"copy/{context.key}", not context.client.get("b"), expected_revision=0
        ),
    ),
    ("timer_without_key", lambda context, change: publish_later("t", 1, delay="1s", name="n")),
]
CORRECT: list[Action] = [
    lambda context, change: put(change.key, 1 + context.store.get(change.key)),
    lambda context, change: put(change.key, 1 + context.store.range(prefix="k/")[change.key]),
    lambda context, change: delete(change.key, expected_revision=1),
    lambda context, change: txn([compare(change.key, "value", "=", "1")], [put(change.key, 2)]),
    lambda context, change: put("guarded", not context.client.get("guarded"), expected_revision=0),
    lambda context, change: put(f"copy/{change.key}", change.new),
    lambda context, change: context.client.collection("c").put(1, {}) and None,
]


def handle_one_key(cluster: FakeCluster, action: Action, key: str = "k/a") -> None:
    @hook(keys="k/")
    def on_key(context: HookContext, change: Change[int]) -> Any:
        context.store.put("ran", 1)
        return action(context, change) if change.new == 1 else None

    cluster.client.put(key, 1)
    cluster.run_hooks(on_key)


@pytest.fixture
def lenient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TREMULA_STRICT", "false")


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize(("kind", "action"), HAZARDS[:-1], ids=count())
def test_a_hazard_is_logged_once_and_commits(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture, kind: str, action: Action
) -> None:
    """The message names the function, and no key."""
    handle_one_key(fake_cluster, action, "k/ann")
    handle_one_key(fake_cluster, action, "k/bob")
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert record.message.startswith(f"hazard {kind} in on_key: ")
    assert "k/ann" not in record.message
    assert fake_cluster.client.get("ran")


@pytest.mark.parametrize(("kind", "action"), HAZARDS, ids=count())
def test_a_hazard_is_refused_every_time(
    fake_cluster: FakeCluster, kind: str, action: Action
) -> None:
    """Nothing is written."""
    for key in ("k/a", "k/b"):
        with pytest.raises(HazardError) as caught:
            handle_one_key(fake_cluster, action, key)
        assert caught.value.kind == kind
        assert fake_cluster.client.get(key).value == b"1"
    assert fake_cluster.client.get("ran") is None


@pytest.mark.parametrize("action", CORRECT, ids=count())
def test_the_correct_forms_are_accepted(fake_cluster: FakeCluster, action: Action) -> None:
    """The commit validates the key, or the hook leaves it alone."""
    handle_one_key(fake_cluster, action)
    assert fake_cluster.client.get("ran")


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize("reads", [True, False])
def test_a_record_must_be_read_by_the_hook(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture, reads: bool
) -> None:
    """The collection's own read, for its indexes, does not count."""
    stored = fake_cluster.client.collection("users")

    @hook(keys=stored.records.prefix)
    def complete(context: HookContext, change: Change[dict]) -> None:
        users = context.store.collection("users")
        if change.new == {} and (not reads or users.get(1)):
            users.put(1, {"plan": "free"})

    stored.put(1, {})
    fake_cluster.run_hooks(complete)
    assert ("blind_write" in caplog.text) != reads


def test_a_timer_needs_no_key_if_its_event_has_none(fake_cluster: FakeCluster) -> None:
    """Then `key=context.key` is None too."""

    @hook("beat")
    def watch(context: HookContext) -> Any:
        return publish_later("beat", b"", key=context.key, delay="1h", name="watchdog")

    fake_cluster.client.publish("beat", b"")
    fake_cluster.run_hooks(watch)
    assert len(fake_cluster.client.timers("watch").timers) == 1


@pytest.mark.parametrize("on_failure", ["dead_letter", "block"])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda error: error,
        lambda error: ExceptionGroup("", [OSError(), error]),
        lambda _: Retry(),
        lambda _: Snooze(),
    ],
    ids=["plain", "group", "retry", "snooze"],
)
def test_a_refused_function_runs_once(
    fake_cluster: FakeCluster, on_failure: Any, wrap: Callable[[Exception], Exception]
) -> None:
    """That holds whatever it raises instead, and whatever its retry policy is."""
    mails = []

    def notify(context: HookContext) -> None:
        mails.append(context.handler)
        try:
            context.client.call("other")
        except HazardError as error:
            raise wrap(error) from None

    @hook("orders", on_failure=on_failure)
    def on_order(context: HookContext) -> None:
        notify(context)

    @job("mails", retry_on=Exception)
    def remind(job: JobContext) -> None:
        notify(job)

    fake_cluster.client.publish("orders", b"")
    fake_cluster.client.submit(remind)
    for _ in range(3):
        fake_cluster.run_hooks(on_order, raise_errors=False)
        fake_cluster.run_jobs(remind, raise_errors=False)
        fake_cluster.advance("1h", raise_errors=False)
    assert mails == ["on_order", "remind"]


def test_none_is_an_input_if_the_function_takes_it(fake_cluster: FakeCluster) -> None:
    """Without an input, the default applies."""

    @job("chores")
    def limit(job: JobContext, most: int | None = 10) -> str:
        return str(most)

    client = fake_cluster.client
    runs = [client.start_workflow(limit, None), client.start_workflow(limit)]
    fake_cluster.run_jobs(limit)
    assert [each.wait() for each in runs] == ["None", "10"]


async def test_a_report_is_repeated_but_not_its_log_line(autojump_clock: object) -> None:
    """Each function counts separately, and details stay out of the cluster."""
    sent: list[tuple[str, ...]] = []
    logged: list[Hazard] = []
    reporter = HazardReporter(lambda *fields: sent.append(fields), logged.append)
    first, second = (Hazard("kind", "message", "data", "group", name) for name in "fg")
    for _ in range(2):
        for hazard in (first, second, first):
            reporter.add(hazard)
        await trio.sleep(HAZARD_REPEAT_MS / 1000)
    assert logged == [first, second]
    assert sent == [("group", name, "kind", "message") for name in "fgfg"]
