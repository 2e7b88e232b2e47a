"""Handler registration: which policy becomes active, and the effects on groups and the log."""

from pathlib import Path
from typing import Any

import pytest

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.terms import Scope
from hooks.limits import HOOKS_MAX, POLICY_BYTES_MAX, PROBLEM_BYTES_MAX, REASON_BYTES_MAX
from hooks.replicated import registrations
from hooks.replicated.registrations import LoadProblem, Registration
from hooks.replicated.trigger import matching_handlers
from pubsub import group_reads
from pubsub.group_state import group_settings
from tests.harness.entries import Driver
from tests.hooks.replicated.registering import define, policy, register
from tremula.events.topics import Pattern

MEMBERS = [[name, f"uid-{name}", f"{name}:1", "voter"] for name in "abc"]


def registration_of(driver: Driver, name: str = "audit") -> Registration:
    """Return a handler's registration."""
    return registrations.load(driver.connection)[name]


def hook_events(driver: Driver) -> list[tuple[Any, ...]]:
    """Return each `hooks.hook.*` event as the last segment of its topic followed by its data."""
    return [
        (event.topic.removeprefix("hooks.hook."), *event.data)
        for event in driver.events()
        if event.topic.startswith("hooks.hook.")
    ]


def is_protected(driver: Driver, group: str) -> bool:
    """Return whether retention waits for the group."""
    return group in [name for name, _, _ in group_settings.protected_floors(driver.connection)]


def is_held(driver: Driver, group: str) -> bool:
    """Return whether delivery to the group is suspended."""
    described = group_reads.describe(driver.connection, group)
    assert described is not None
    return bool(described["held"])


def test_a_handler_is_registered_once() -> None:
    """Registering the same policy from several nodes stores it unchanged and emits one event."""
    driver = Driver()
    assert register(driver, "a", policy()) == [["audit", 1, "registered", None]]
    assert register(driver, "b", policy()) == [["audit", 1, "same", None]]
    assert register(driver, "b", policy()) == [["audit", 1, "same", None]]
    found = registration_of(driver)
    assert found.policy == policy()
    assert (found.version, found.enabled, found.removed, found.revision) == (1, True, False, 1)
    assert found.nodes == {"a": (True, None), "b": (True, None)}
    assert hook_events(driver) == [("registered", "audit", 1, "a", "registered")]


def test_definition_can_be_rebuilt_from_the_registered_policy() -> None:
    """A node with different code, or none, gets the active policy from the registration alone."""
    driver = Driver()
    mine = HandlerDefinition(
        name="audit", pattern=Pattern("orders.>"), type=HandlerType.SHELL, after=("other",),
        scope=Scope.SELECTOR, selector=(("zone", "a"),), settings=ShellSettings(command=("true",)),
    )  # fmt: skip
    register(driver, "a", mine.policy())
    other = HandlerDefinition(name="audit", pattern=Pattern("x"), type=HandlerType.SHELL)
    assert other.with_policy(registration_of(driver).policy).policy() == mine.policy()
    assert HandlerDefinition.from_policy(registration_of(driver).policy).policy() == mine.policy()


def test_change_counter_rises_only_on_a_change() -> None:
    """The change counter rises only on a change, so that pollers can skip needless reloads."""
    driver = Driver()
    seen = [registrations.change_count(driver.connection)]

    def has_changed() -> bool:
        seen.append(registrations.change_count(driver.connection))
        return seen[-1] > seen[-2]

    register(driver, "a", policy())
    assert has_changed()
    register(driver, "a", policy())
    assert not has_changed()
    register(driver, "b", policy(timeout_ms=7))
    assert has_changed()
    driver.do("hook.register", "b", [[policy(timeout_ms=7), True, "no module"]])
    assert has_changed()
    assert driver.do("hook.disable", "audit")
    assert has_changed()
    assert driver.do("hook.settings", {"publish_topics": ["orders.>"]})
    assert has_changed()
    driver.do("put", "key", b"value")
    assert not has_changed()


def test_the_last_policy_of_a_version_wins_and_an_older_version_does_not() -> None:
    """The latest policy wins unless its version is older, and nodes that differ are marked."""
    driver = Driver()
    register(driver, "a", policy(version=2))
    changed = register(driver, "b", policy(version=2, timeout_ms=900))
    assert changed == [["audit", 2, "registered", None]]
    assert registration_of(driver).policy["timeout_ms"] == 900
    assert registration_of(driver).nodes == {"a": (False, None), "b": (True, None)}
    ((name, version, status, reason),) = register(driver, "c", policy(version=1, retry_count=0))
    assert (name, version, status) == ("audit", 2, "kept")
    assert reason == "version 2 is active; this node has version 1"
    assert registration_of(driver).policy["retry_count"] == 3
    assert not registration_of(driver).nodes["c"].same
    register(driver, "a", policy(version=3))
    assert hook_events(driver)[1:] == [
        ("registered", "audit", 2, "b", "changed"),
        ("registered", "audit", 3, "a", "changed"),
    ]
    assert registration_of(driver).revision == 3


def test_a_rollback_takes_effect_when_the_newer_version_is_gone() -> None:
    """The last node with version 2 decides, whether it gets the old file or loses the handler."""
    for last in ([policy()], []):
        driver = Driver()
        for node in "ab":
            register(driver, node, policy(version=2, pattern="new"))
        assert register(driver, "a", policy())[0][2] == "kept"
        register(driver, "b", *last)
        assert registration_of(driver).policy == policy()


def test_an_upgrade_activates_a_policy_that_older_entries_refused() -> None:
    """Its event is logged even if the first command of the new version is rejected."""
    driver = Driver(version=12)
    register(driver, "a", policy(version=2))
    register(driver, "a", policy())
    driver.version = 13
    assert driver.do("hook.forget", "unknown").code == "unknown_handler"
    assert hook_events(driver)[-1] == ("registered", "audit", 1, "a", "changed")


def test_a_policy_whose_code_did_not_load_displaces_none() -> None:
    """The nodes that can run the handler would otherwise go on standby."""
    driver = Driver()
    register(driver, "a", policy())
    driver.do("hook.register", "b", [[policy(pattern="new"), True, "no such function"]])
    assert registration_of(driver).policy == policy()
    assert register(driver, "b", policy(pattern="new"))[0][2] == "registered"


def test_older_node_does_not_remove_unknown_policy_keys() -> None:
    """During an upgrade, nodes of both releases agree on a policy, whichever registers first."""
    driver = Driver()
    newer = {**policy(), "key_of_a_newer_release": {"deep": [1, 2]}}
    register(driver, "a", policy())
    assert register(driver, "b", newer) == [["audit", 1, "registered", None]]
    assert register(driver, "a", policy()) == [["audit", 1, "same", None]]
    assert registration_of(driver).policy == newer
    assert registration_of(driver).nodes == {"a": (True, None), "b": (True, None)}


def test_true_and_one_are_different_policy_values() -> None:
    """Values that are equal in Python but differ in msgpack make two policies different."""
    driver = Driver()
    register(driver, "a", {**policy(), "newer": 1})
    assert register(driver, "b", {**policy(), "newer": True})[0][2] == "registered"


def test_key_order_does_not_matter() -> None:
    """Policies that differ only in the order of their keys are the same."""
    driver = Driver()
    register(driver, "a", {**policy(), "selector": {"x": "1", "y": "2"}})
    backwards = dict(reversed(policy().items())) | {"selector": {"y": "2", "x": "1"}}
    assert register(driver, "b", backwards)[0][2] == "same"


def test_partition_count_cannot_change_while_the_group_exists() -> None:
    """Older entries cannot repartition a group, so the existing policy stays active."""
    driver = Driver(version=12)
    register(driver, "a", policy())
    define(driver, "hook.audit")
    ((_, _, status, reason),) = register(driver, "b", policy(partitions=8, timeout_ms=7))
    assert (status, reason) == (
        "kept",
        'partitions: group "hook.audit" has 16, which cannot be changed',
    )
    assert registration_of(driver).policy == policy()
    driver.do("group.remove", "hook.audit")
    assert register(driver, "b", policy(partitions=8))[0][2] == "registered"


def test_removed_handler_does_not_block_retention() -> None:
    """A handler that no node has keeps its position and dead letters, but is not protected from
    retention until it is registered again."""
    driver = Driver()
    register(driver, "a", policy())
    register(driver, "b", policy())
    define(driver, "hook.audit")
    register(driver, "a")
    assert not registration_of(driver).removed
    register(driver, "b", policy("other"))
    assert registration_of(driver).removed
    assert registration_of(driver).nodes == {}
    assert not is_protected(driver, "hook.audit")
    define(driver, "hook.audit")
    assert not is_protected(driver, "hook.audit")
    assert register(driver, "a", policy()) == [["audit", 1, "registered", None]]
    assert not registration_of(driver).removed
    assert is_protected(driver, "hook.audit")
    assert [item for item in hook_events(driver) if item[1] == "audit"] == [
        ("registered", "audit", 1, "a", "registered"),
        ("removed", "audit", "b"),
        ("registered", "audit", 1, "a", "back"),
    ]


def test_older_version_restores_a_removed_handler_with_its_newer_policy() -> None:
    """In older entries, a lower version restores a removed handler, but not its own policy."""
    driver = Driver(version=12)
    register(driver, "a", policy(version=2))
    define(driver, "hook.audit")
    register(driver, "a")
    ((_, version, status, _),) = register(driver, "a", policy(version=1))
    assert (version, status) == (2, "kept")
    assert is_protected(driver, "hook.audit")
    assert hook_events(driver)[-1] == ("registered", "audit", 2, "a", "back")


def test_policy_change_keeps_the_operators_retention_setting() -> None:
    """A new policy version does not protect a group that an operator defined as unprotected."""
    driver = Driver()
    register(driver, "a", policy())
    driver.do("group.define", "hook.audit", "orders.>", 16, "latest", 1, {"protected": False})
    register(driver, "b", policy(version=2))
    assert not is_protected(driver, "hook.audit")


def test_scope_change_changes_which_groups_are_protected() -> None:
    """After a change of scope, retention ignores the groups that the handler no longer uses."""
    driver = Driver()
    register(driver, "a", policy())
    define(driver, "hook.audit")
    register(driver, "a", policy(scope=Scope.NODE, version=2))
    for node in "ab":
        define(driver, f"hook.audit@{node}")
    assert not is_protected(driver, "hook.audit")
    assert is_protected(driver, "hook.audit@a")
    register(driver, "a", policy(version=3))
    assert is_protected(driver, "hook.audit")
    assert not is_protected(driver, "hook.audit@a")
    assert not is_protected(driver, "hook.audit@b")


def test_retention_does_not_wait_for_a_node_without_the_handler() -> None:
    """With scope `node`, a group is protected until its node registers without the handler."""
    driver = Driver()
    each = policy(scope=Scope.NODE)
    for node in "abc":
        define(driver, f"hook.audit@{node}")
    register(driver, "a", each)
    register(driver, "b", each)
    assert is_protected(driver, "hook.audit@c")
    register(driver, "b")
    assert not registration_of(driver).removed
    assert is_protected(driver, "hook.audit@a")
    assert not is_protected(driver, "hook.audit@b")
    register(driver, "c")
    assert not is_protected(driver, "hook.audit@c")
    register(driver, "b", each)
    assert is_protected(driver, "hook.audit@b")


def test_disabled_handler_keeps_its_position() -> None:
    """Disabling holds a handler's current and future groups, and enabling resumes them in place."""
    driver = Driver()
    register(driver, "a", policy(scope=Scope.NODE))
    define(driver, "hook.audit@a")
    assert driver.do("hook.disable", "audit", "too loud", actor="alice") is True
    assert driver.do("hook.disable", "audit", "again") is False
    define(driver, "hook.audit@b")
    assert is_held(driver, "hook.audit@a")
    assert is_held(driver, "hook.audit@b")
    assert (registration_of(driver).enabled, registration_of(driver).disabled_reason) == (
        False,
        "too loud",
    )
    refused = driver.do("group.resume", "hook.audit@a")
    assert refused.code == "handler_disabled"
    driver.do("publish", "orders.created", "k", b"")
    before = group_reads.describe(driver.connection, "hook.audit@a")
    assert driver.do("hook.enable", "audit") is True
    assert driver.do("hook.enable", "audit") is False
    after = group_reads.describe(driver.connection, "hook.audit@a")
    assert before is not None
    assert after is not None
    assert before["partitions"] == after["partitions"]
    assert (after["paused"], after["held"]) == (False, False)
    assert not is_held(driver, "hook.audit@b")
    assert (registration_of(driver).enabled, registration_of(driver).disabled_reason) == (
        True,
        None,
    )
    assert hook_events(driver)[1:] == [("disabled", "audit", "too loud"), ("enabled", "audit")]
    assert driver.events()[1].actor == "alice"


def test_disabled_handler_stays_disabled_when_changed_or_restored() -> None:
    """The `enabled` setting in a file applies only when a handler is first registered."""
    driver = Driver()
    driver.do("hook.register", "a", [[policy(), False, None]])
    assert not registration_of(driver).enabled
    define(driver, "hook.audit")
    assert is_held(driver, "hook.audit")
    register(driver, "a", policy(version=2))
    register(driver, "a")
    register(driver, "a", policy(version=2))
    assert not registration_of(driver).enabled
    assert is_held(driver, "hook.audit")


@pytest.mark.parametrize(("start", "floor"), [("earliest", 0), (3, 2), ("latest", 4)])
def test_enabling_can_move_the_handlers_position(start: Any, floor: int) -> None:
    """Enabling with a start position moves every partition there, unless the handler is enabled."""
    driver = Driver()
    register(driver, "a", policy())
    define(driver, "hook.audit")
    driver.do("hook.disable", "audit")
    driver.do("publish", "orders.created", "k", b"")
    assert driver.do("hook.enable", "audit", start) is True
    described = group_reads.describe(driver.connection, "hook.audit")
    assert described is not None
    assert {row["floor"] for row in described["partitions"]} == {floor}
    token = described["token"]
    assert driver.do("hook.enable", "audit", "earliest") is False
    again = group_reads.describe(driver.connection, "hook.audit")
    assert again is not None
    assert again["token"] == token


def test_invalid_start_leaves_the_handler_disabled() -> None:
    """Enabling changes nothing if the start is invalid or the handler has no group to move."""
    driver = Driver()
    register(driver, "a", policy(), policy("placeless"))
    define(driver, "hook.audit")
    for name in ("audit", "placeless"):
        driver.do("hook.disable", name)
    before = driver.rows()
    assert driver.do("hook.enable", "audit", 99).code == "malformed"
    assert driver.do("hook.enable", "placeless", "earliest").code == "unknown_group"
    assert driver.rows() == before
    assert driver.do("hook.enable", "placeless") is True


def test_a_removed_handler_can_be_forgotten() -> None:
    """Forgetting a handler deletes it and its groups, and is rejected while a node still has it."""
    driver = Driver()
    register(driver, "a", policy(), policy("audit.more"))
    define(driver, "hook.audit")
    define(driver, "hook.audit.more")
    refused = driver.do("hook.forget", "audit")
    assert refused.code == "handler_in_use"
    assert refused.detail == 'node "a" has handler "audit"'
    register(driver, "a", policy("audit.more"))
    assert driver.do("hook.forget", "audit") is True
    assert sorted(registrations.load(driver.connection)) == ["audit.more"]
    assert group_reads.names(driver.connection) == ["hook.audit.more"]
    for name in ("hook.enable", "hook.disable", "hook.forget"):
        assert driver.do(name, "audit").code == "unknown_handler"
    assert register(driver, "a", policy(version=0))[0][1:3] == [0, "registered"]


def test_removing_a_member_removes_its_registrations() -> None:
    """Removing a node deletes its registrations and per-node groups, and marks the handlers that
    only it had as removed."""
    driver = Driver()
    driver.membership("added_voter", "c", "c:1", MEMBERS)
    shared, own = policy("shared", scope=Scope.NODE), policy("own")
    register(driver, "b", shared)
    register(driver, "c", shared, own)
    driver.do("hook.settings", {"publish_topics": ["x"]}, "c")
    for group in ("hook.shared@b", "hook.shared@c", "hook.own", "readers@c"):
        define(driver, group)
    driver.membership("removed", "c", "c:1", MEMBERS[:2])
    assert group_reads.names(driver.connection) == ["hook.own", "hook.shared@b", "readers@c"]
    assert registration_of(driver, "own").removed
    assert registration_of(driver, "shared").nodes == {"b": (True, None)}
    assert hook_events(driver)[-1] == ("removed", "own", "c")
    late = register(driver, "c", own)
    assert late.code == "unknown_member"
    assert driver.do("hook.settings", {}, "c").code == "unknown_member"
    assert driver.do("hook.settings", {"publish_topics": ["x"]}) == [
        ["publish_topics", ["x"], "same"]
    ]
    assert registration_of(driver, "own").removed


def test_load_problem_is_reported_once_and_stored() -> None:
    """A load problem emits one event and is stored while it lasts; the node keeps the handler."""
    driver = Driver()
    for _ in range(2):
        driver.do("hook.register", "a", [[policy(), True, "no module named audit"]])
    assert registration_of(driver).nodes == {"a": (True, "no module named audit")}
    driver.do("hook.register", "a", [[policy(), True, None]])
    driver.do("hook.register", "a", [[policy(), True, "é" * PROBLEM_BYTES_MAX]])
    assert registration_of(driver).nodes["a"].problem == "é" * (PROBLEM_BYTES_MAX // 2)
    problems = [item[1:] for item in hook_events(driver) if item[0] == "load_failed"]
    assert problems == [
        ("audit", "a", "no module named audit"),
        ("audit", "a", "é" * (PROBLEM_BYTES_MAX // 2)),
    ]


def test_unreadable_handlers_and_modules_are_reported_by_name() -> None:
    """An unreadable handler stays registered, and a broken module is a load problem of its node."""
    driver = Driver()
    register(driver, "a", policy())
    items = [["audit", True, "line 3: no value"], ["my hooks/broken.py", True, "SyntaxError"]]
    assert driver.do("hook.register", "a", items) == [
        ["audit", 1, "kept", "line 3: no value"],
        ["my hooks/broken.py", 0, "kept", "SyntaxError"],
    ]
    assert not registration_of(driver).removed
    assert registration_of(driver).nodes == {"a": (False, "line 3: no value")}
    found = registrations.load_problems(driver.connection)
    assert found == [LoadProblem("a", "my hooks/broken.py", "SyntaxError")]
    assert [item[0] for item in hook_events(driver)] == ["registered", "load_failed", "load_failed"]
    register(driver, "a")
    assert registrations.load_problems(driver.connection) == []
    driver.do("hook.register", "a", [["audit", True, "line 3: no value"]])
    assert not registration_of(driver).removed


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    "arguments",
    [
        [None, []],
        ["", []],
        ["a b", []],
        ["a", None],
        ["a", [[policy(), True]]],
        ["a", [[policy(), 1, None]]],
        ["a", [[policy(), True, 5]]],
        ["a", [[7, True, None]]],
        ["a", [["name alone", True, None]]],
        ["a", [["module.py", True, None]]],
        ["a", [["module.py", True, ""]]],
        ["a", [["", True, "no name"]]],
        ["a", [["m" * (PROBLEM_BYTES_MAX + 1), True, "no name"]]],
        ["a", [[policy(), True, None], [policy(), True, None]]],
        ["a", [[{}, True, None]]],
        ["a", [[{**policy(), 5: 1}, True, None]]],
        ["a", [[{**policy(), "name": "with@node"}, True, None]]],
        ["a", [[{**policy(), "name": "n" * 252}, True, None]]],
        ["a", [[{**policy(), "name": None}, True, None]]],
        ["a", [[{**policy(), "pattern": "a..b"}, True, None]]],
        ["a", [[{**policy(), "version": -1}, True, None]]],
        ["a", [[{**policy(), "version": True}, True, None]]],
        ["a", [[{**policy(), "partitions": 0}, True, None]]],
        ["a", [[{**policy(), "partitions": 512}, True, None]]],
        ["a", [[{**policy(), "scope": None}, True, None]]],
        ["a", [[{**policy(), "type": 1}, True, None]]],
        ["a", [[{**policy(), "more": 0.5}, True, None]]],
        ["a", [[{**policy(), "more": nested(5)}, True, None]]],
        ["a", [[{**policy(), "more": nested(500)}, True, None]]],
        ["a", [[{**policy(), "more": {"deep": {5: 1}}}, True, None]]],
        ["a", [[policy(f"h{n}"), True, None] for n in range(HOOKS_MAX + 1)]],
    ],
)
def test_malformed_registration_changes_nothing(arguments: list[Any]) -> None:
    """A registration with any malformed part is rejected as a whole."""
    driver = Driver()
    register(driver, "a", policy())
    before = driver.rows()
    assert driver.do("hook.register", *arguments).code == "malformed"
    assert driver.rows() == before


@pytest.mark.slow
def test_registration_over_a_limit_changes_nothing() -> None:
    """A registration is rejected if a policy is too large or the cluster has too many handlers."""
    driver = Driver()
    long = policy(filter="x" * POLICY_BYTES_MAX)
    assert driver.do("hook.register", "a", [[long, True, None]]).code == "limit_exceeded"
    many = [[policy(f"h{number}"), True, None] for number in range(HOOKS_MAX)]
    assert len(driver.do("hook.register", "a", many)) == HOOKS_MAX
    before = driver.rows()
    assert register(driver, "b", policy("h0"), policy("more")).code == "limit_exceeded"
    assert driver.rows() == before


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("hook.enable", [None]),
        ("hook.enable", [["audit"]]),
        ("hook.enable", ["nobody"]),
        ("hook.disable", [7]),
        ("hook.disable", ["nobody", "reason"]),
        ("hook.forget", [None]),
        ("hook.forget", ["nobody"]),
    ],
)
def test_unknown_handler_cannot_be_enabled_disabled_or_forgotten(
    name: str, arguments: list[Any]
) -> None:
    """Enabling, disabling or forgetting an unknown handler is rejected with `unknown_handler`."""
    driver = Driver()
    register(driver, "a", policy())
    assert driver.do(name, *arguments).code == "unknown_handler"


@pytest.mark.parametrize("reason", [5, "r" * (REASON_BYTES_MAX + 1)])
def test_disable_reason_must_be_a_short_string(reason: Any) -> None:
    """A reason that is too long or not a string is rejected, and the handler stays enabled."""
    driver = Driver()
    register(driver, "a", policy())
    assert driver.do("hook.disable", "audit", reason).code == "malformed"
    assert registration_of(driver).enabled


def test_trigger_matches_registered_handlers() -> None:
    """A trigger lists each matching handler once, including disabled handlers and groups without a
    registration, but not removed handlers."""
    driver = Driver()
    define(driver, "hook.older")
    define(driver, "hook.older@a")
    register(driver, "a", policy(scope=Scope.NODE), policy("gone"), policy("cut", pattern="x.*"))
    for group in ("hook.audit@a", "hook.audit@b", "hook.gone", "hook.cut"):
        define(driver, group)
    register(driver, "a", policy(scope=Scope.NODE), policy("cut", pattern="x.*"))
    driver.do("hook.disable", "audit")
    assert matching_handlers(driver.connection, "orders.created") == ["audit", "older"]
    assert matching_handlers(driver.connection, "x.y") == ["cut"]
    revision, names = driver.do("hook.trigger", "orders.created", None, b"{}")
    assert names == ["audit", "older"]
    assert driver.events(revision)[0].topic == "hooks.hook.triggered"


def test_registrations_survive_a_restart(tmp_path: Path) -> None:
    """Registrations are unchanged after the state database is reopened."""
    driver = Driver(tmp_path / "state.db")
    register(driver, "a", policy(filter='event.topic == "orders.created"'))
    driver.do("hook.disable", "audit", "for now")
    before = registrations.load(driver.connection)
    driver.reopen()
    assert registrations.load(driver.connection) == before
