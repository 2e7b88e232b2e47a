"""Hooks on keys in the fake cluster, and the options that they refuse."""

from dataclasses import dataclass
from typing import Any

import pytest

from cluster.cli.hooks import _notable_settings
from hooks.configuration.handlers import parse_handler
from hooks.limits import DEFAULT_LIMITS, KEY_RETRY_FIRST_MS, KEY_RETRY_MS_MAX
from hooks.webhooks.stored_handlers import build_handler
from tremula import Change, HookContext, Retry, hook
from tremula.testing import FakeCluster
from tremula.testing.fake_policy import KEY_BACKOFF


@dataclass
class Account:
    balance: int


def test_a_hook_gets_the_existing_keys_and_then_their_changes(fake_cluster: FakeCluster) -> None:
    """A newer value replaces one that does not fit, and follows the last one that did."""
    seen, client = [], fake_cluster.client

    @hook(keys="accounts/")
    def mirror(context: HookContext, change: Change[Account]) -> None:
        seen.append((change.key[-1], change.reason, change.old, change.new))

    for key, balance in (("accounts/b", 1), ("accounts/a", 2), ("accounts/b", 3), ("other", 4)):
        client.put(key, Account(balance))
    fake_cluster.run_hooks(mirror)
    client.put("accounts/a", "no account")
    client.delete("accounts/b")
    fake_cluster.run_hooks(mirror, raise_errors=False)
    client.put("accounts/a", Account(5))
    fake_cluster.run_hooks(mirror)
    assert seen == [
        ("a", "existing", None, Account(2)),
        ("b", "existing", None, Account(3)),
        ("b", "deleted", Account(3), None),
        ("a", "written", Account(2), Account(5)),
    ]
    assert not fake_cluster.dead_letters("mirror")


def test_a_previous_value_that_does_not_fit_is_logged(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """A new version of the hook has a stricter type than the one that handled the value."""
    seen = []

    @hook(keys="accounts/")
    def mirror(context: HookContext, change: Change[Any]) -> None:
        pass

    fake_cluster.client.put("accounts/a", "no account")
    fake_cluster.run_hooks(mirror)

    @hook(keys="accounts/", name="mirror")
    def typed(context: HookContext, change: Change[Account]) -> None:
        seen.append((change.old, change.new))

    fake_cluster.client.put("accounts/a", Account(5))
    fake_cluster.run_hooks(typed)
    assert seen == [(None, Account(5))]
    assert "change.old of 'accounts/a' is None" in caplog.text
    hooks = fake_cluster.client.hooks
    assert "unknown `old`" in hooks.info("mirror")["key_progress"][0]["needs_resync"]
    assert [hooks.dismiss("mirror"), hooks.dismiss("mirror")] == [True, False]
    hooks.resync("mirror", force=True)
    assert "has no on_reset" in caplog.text


def test_a_total_stays_exact(fake_cluster: FakeCluster) -> None:
    """Its reset fails once, a value does not fit, a resync follows a delete, and `keys` widens."""
    client = fake_cluster.client

    def clear(context: HookContext) -> None:
        if context.attempt == 1:
            raise OSError("not yet")
        context.store.put("total", 0)

    def total_of(prefix: str) -> int | None:
        @hook(keys=prefix, on_reset=clear)
        def total(context: HookContext, change: Change[int]) -> None:
            context.store.increment("total", (change.new or 0) - (change.old or 0))

        fake_cluster.run_hooks(total, raise_errors=False)
        fake_cluster.advance("1s", raise_errors=False)
        return client.get("total", int)

    for key, value in ("a/1", 1), ("a/2", 10), ("ab", 100):
        client.put(key, value)
    assert total_of("a/") == 11
    client.put("a/1", "no number")
    assert total_of("a/") == 11
    (failing,) = client.hooks.info("total")["failing_keys"]
    assert (failing["key"], failing["failures"]) == ("a/1", 3)
    client.put("a/1", 2)
    assert total_of("a/") == 12
    client.delete("a/2")
    client.hooks.resync("total")
    assert [total_of("a/"), total_of("a")] == [2, 102]
    assert [KEY_BACKOFF.planned_ms(n) for n in (1, 99)] == [KEY_RETRY_FIRST_MS, KEY_RETRY_MS_MAX]


def deploy_total(cluster: FakeCluster, **options: Any) -> int | None:
    @hook(keys="a/", **options)
    def total(context: HookContext, change: Change[int]) -> None:
        context.store.increment("total", (change.new or 0) - (change.old or 0))

    cluster.run_hooks(total)
    return cluster.client.get("total", int)


def test_a_rename_starts_no_pass(fake_cluster: FakeCluster) -> None:
    """The new name also knows the previous values."""
    fake_cluster.client.put("a/1", 5)
    deploy_total(fake_cluster)
    fake_cluster.client.put("a/1", 7)
    assert deploy_total(fake_cluster, name="sum", renamed_from="total") == 7


def test_a_deploy_changes_on_reset_during_a_pass(fake_cluster: FakeCluster) -> None:
    """Adding it restarts only an unfinished pass, and removing it is reported."""
    hooks = fake_cluster.client.hooks

    def clear(context: HookContext) -> None:
        context.store.put("total", 0)

    fake_cluster.client.put("a/1", 5)
    deploy_total(fake_cluster)
    hooks.resync("total", force=True)
    assert deploy_total(fake_cluster, on_reset=clear) == 5
    hooks.resync("total", force=True)
    assert deploy_total(fake_cluster) == 10
    assert "on_reset was removed" in hooks.info("total")["key_progress"][0]["needs_resync"]
    assert deploy_total(fake_cluster, on_reset=clear) == 10


def test_a_filtered_change_replaces_a_failing_one(fake_cluster: FakeCluster) -> None:
    """It is the `old` of the next."""
    seen = []

    @hook(keys="a", filter="json > 0")
    def positive(context: HookContext, change: Change[int]) -> None:
        seen.append((change.old, change.new))

    fake_cluster.run_hooks(positive)
    for value in 0.5, -1, 2:
        fake_cluster.client.put("a", value)
        fake_cluster.run_hooks(positive, raise_errors=False)
    assert seen == [(-1, 2)]


def test_a_stored_webhook_cannot_have_keys() -> None:
    """The refusal says what to do instead."""
    definition = {"url": "https://a.example", "keys": "a/"}
    _, (problem,) = build_handler("ep_1", 1, definition, {}, DEFAULT_LIMITS)
    assert "add a [[hooks.handlers]] table" in problem.message


def test_the_parameter_must_be_a_change(fake_cluster: FakeCluster) -> None:
    """The mistake is reported when the hook loads, not for each key."""

    @hook(keys="accounts/")
    def mirror(context: HookContext, account: Account) -> None: ...

    with pytest.raises(TypeError, match=r"annotate its parameter as Change\["):
        fake_cluster.run_hooks(mirror)


@pytest.mark.parametrize(
    ("options", "wrong"),
    [
        ({"keys": ""}, None),
        ({"keys": 1}, "keys"),
        ({"keys": "a/", "pattern": "t"}, "pattern"),
        ({"keys": "a/", "max_attempts": 2}, "max_attempts"),
        ({"keys": "a/", "debounce": "1s"}, "debounce"),
        ({"keys": "a/", "start": "latest"}, "start"),
        ({"keys": "a/", "execution_mode": "job"}, "execution_mode"),
        ({"pattern": "t", "retry_for": "1h"}, None),
        ({"pattern": "t", "retry_for": "1h", "max_attempts": 2}, "retry_for"),
        ({"pattern": "t", "retry_for": "1h", "execution_mode": "job"}, "retry_for"),
    ],
)
@pytest.mark.parametrize(
    "kind", [{"type": "shell", "command": "true"}, {"type": "webhook", "url": "https://a.example"}]
)
def test_options_that_could_not_apply_are_refused(
    kind: dict[str, Any], options: dict[str, Any], wrong: str | None
) -> None:
    """Commands and webhooks take the same options as functions."""
    _, problems = parse_handler({"name": "h", **kind, **options})
    assert [problem.path[-1] for problem in problems] == ([wrong] if wrong else [])


@pytest.mark.parametrize(("error", "attempts"), [(ConnectionError(), 7), (Retry("30m"), 3)])
def test_retry_for_ends(fake_cluster: FakeCluster, error: Exception, attempts: int) -> None:
    """It does once the skipped delays add up to it."""

    @hook("t", retry_for="1h", backoff="10m")
    def patient(context: HookContext) -> None:
        raise error

    fake_cluster.client.publish("t", "")
    runs = [fake_cluster.run_hooks(patient, scheduled=True, raise_errors=False) for _ in range(9)]
    assert [run.state for each in runs for run in each] == ["scheduled"] * (attempts - 1) + ["dead"]


@pytest.mark.parametrize("option", [{"keys": "a/"}, {"pattern": "t", "retry_for": "1h"}])
def test_info_has_no_number_of_attempts_that_does_not_apply(option: dict[str, Any]) -> None:
    """Neither has the text of `cluster hook info`."""
    handler, _ = parse_handler({"name": "h", "type": "shell", "command": "true", **option})
    assert handler is not None
    definition = handler.as_dict()
    assert definition["retry_count"] is None
    assert definition["start"] == (None if "keys" in option else "latest")
    assert _notable_settings(definition).keys().isdisjoint({"retry_count", "start"})
