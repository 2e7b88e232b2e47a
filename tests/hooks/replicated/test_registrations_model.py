"""Registrations against a simple model: the active policy, removals and emitted events."""

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hooks.configuration.definition import group_name
from hooks.replicated import handler_groups, registering, registrations
from pubsub import group_reads
from pubsub.group_state import group_settings
from tests.harness.entries import Driver

NODES = ("a", "b", "c")
NAMES = ("one", "two")
MEMBERS = [[name, f"uid-{name}", f"{name}:1", "voter"] for name in NODES]

# For each event kind: the index in [version, removed, enabled] that it sets, and the value.
KINDS: dict[str, tuple[int, bool]] = {
    "removed": (1, True),
    "enabled": (2, True),
    "disabled": (2, False),
}


class Policy(NamedTuple):
    """The fields of a policy that matter to the model."""

    version: int
    pattern: str
    scope: str = "cluster"

    def packed(self, name: str) -> dict[str, Any]:
        more = {"partitions": 1, "type": "shell"}
        return {"name": name, **self._asdict(), **more}


class Model:
    """The documented behaviour, derived from all past registrations and each node's current
    ones."""

    def __init__(self) -> None:
        self.history: dict[str, list[Policy]] = {}  # every policy registered, by handler
        self.has: dict[str, dict[str, Policy]] = {node: {} for node in NODES}
        self.disabled: dict[str, bool] = {}
        self.groups: dict[tuple[str, str | None], None] = {}  # handler, and node if it has one
        self.members = dict.fromkeys(NODES)
        self.reported: dict[str, None] = {}  # nodes that have registered

    def active_policy(self, name: str) -> Policy:
        """Return the most recent policy with the highest version."""
        history = self.history[name]
        highest = max(each.version for each in history)
        return [each for each in history if each.version == highest][-1]

    def is_removed(self, name: str) -> bool:
        return not any(name in has for has in self.has.values())

    def is_used(self, name: str, node: str | None) -> bool:
        """Return whether retention waits for a group."""
        if name not in self.history:
            return True
        if self.is_removed(name) or (node is not None) != (
            self.active_policy(name).scope == "node"
        ):
            return False
        return node is None or name in self.has[node] or node not in self.reported

    def register(self, node: str, handlers: dict[str, Policy]) -> str | None:
        if node not in self.members:
            return "unknown_member"
        for name, policy in handlers.items():
            self.disabled.setdefault(name, False)
            self.history.setdefault(name, []).append(policy)
        self.has[node] = handlers
        self.reported[node] = None
        return None

    def leave(self, node: str) -> None:
        self.members.pop(node, None)
        self.has[node] = {}
        self.reported.pop(node, None)
        self.groups = {group: None for group in self.groups if group[1] != node}

    def come(self, node: str) -> None:
        self.members[node] = None

    def switch(self, name: str, disabled: bool) -> str | None:
        if name not in self.history:
            return "unknown_handler"
        self.disabled[name] = disabled
        return None

    def forget(self, name: str) -> str | None:
        if name not in self.history:
            return "unknown_handler"
        if not self.is_removed(name):
            return "handler_in_use"
        del self.history[name], self.disabled[name]
        self.groups = {group: None for group in self.groups if group[0] != name}
        return None

    def define(self, name: str, node: str | None) -> None:
        self.groups[name, node] = None


def do(driver: Driver, model: Model, step: tuple[Any, ...]) -> tuple[str | None, str | None]:
    """Apply a step to the state and the model, and return each one's rejection code or None."""
    name, *args = step
    if name == "leave" and list(model.members) == args:
        return None, None  # the last member cannot leave
    expected = getattr(model, name)(*args)
    if name == "register":
        node, handlers = args
        items = [[policy.packed(handler), True, None] for handler, policy in handlers.items()]
        result = driver.do("hook.register", node, items)
    elif name in ("leave", "come"):
        change = {"leave": "removed", "come": "added_voter"}[name]
        left = [member for member in MEMBERS if member[0] in model.members]
        result = driver.membership(change, args[0], "x:1", left).results[0]
    elif name == "switch":
        result = driver.do("hook.disable" if args[1] else "hook.enable", args[0])
    elif name == "forget":
        result = driver.do("hook.forget", *args)
    else:
        result = driver.do("group.define", group_name(*args), "x", 1, "latest", 0)
    return getattr(result, "code", None), expected


def check(driver: Driver, model: Model) -> None:
    """Assert that the state matches the model."""
    found = registrations.load(driver.connection)
    assert list(found) == sorted(model.history)
    for name, handler in found.items():
        active = model.active_policy(name)
        assert handler.policy == active.packed(name)
        assert handler.version == active.version
        assert handler.removed == model.is_removed(name)
        assert handler.enabled == (not model.disabled[name])
        reports = {
            node: (has[name] == active, None) for node, has in model.has.items() if name in has
        }
        assert handler.nodes == reports
    protected = [name for name, _, _ in group_settings.protected_floors(driver.connection)]
    assert group_reads.names(driver.connection) == sorted(
        group_name(*each) for each in model.groups
    )
    for name, node in model.groups:
        group = group_reads.describe(driver.connection, group_name(name, node))
        assert group is not None
        assert group["held"] == (name in model.history and model.disabled[name])
        assert not group["paused"]
        assert (group["name"] in protected) == model.is_used(name, node)


policies = st.builds(
    Policy, st.integers(1, 3), st.sampled_from("xyz"), st.sampled_from(("cluster", "node"))
)
steps = st.one_of(
    st.tuples(
        st.just("register"),
        st.sampled_from(NODES),
        st.dictionaries(st.sampled_from(NAMES), policies),
    ),
    st.tuples(st.sampled_from(("leave", "come")), st.sampled_from(NODES)),
    st.tuples(st.just("switch"), st.sampled_from(NAMES), st.booleans()),
    st.tuples(st.just("forget"), st.sampled_from(NAMES)),
    st.tuples(st.just("define"), st.sampled_from(NAMES), st.sampled_from((None, *NODES))),
)


def run(script: list[tuple[Any, ...]]) -> Driver:
    """Run the steps, comparing the state with the model after each."""
    driver, model = Driver(version=12), Model()  # tests/hooks/deploys covers rollbacks
    driver.membership("added_voter", "c", "c:1", MEMBERS)
    for step in script:
        refused, expected = do(driver, model, step)
        assert refused == expected
        check(driver, model)
    return driver


@pytest.mark.slow
@given(st.lists(steps, max_size=30))
def test_state_matches_the_model(script: list[tuple[Any, ...]]) -> None:
    """After every step the state matches the model, and a second state machine that applies the
    same entries reaches the same state."""
    driver = run(script)
    again = Driver()
    for entry in driver.entries:
        again.machine.apply(*entry)
    assert again.machine.digest == driver.machine.digest
    assert registrations.load(again.connection) == registrations.load(driver.connection)


@pytest.mark.slow
@given(st.lists(steps, max_size=30))
def test_state_can_be_rebuilt_from_events(script: list[tuple[Any, ...]]) -> None:
    """The events alone determine each handler's active version and whether it is removed or
    disabled, and no event is redundant."""
    driver, model = Driver(version=12), Model()  # tests/hooks/deploys covers rollbacks
    driver.membership("added_voter", "c", "c:1", MEMBERS)
    for step in script:
        do(driver, model, step)
    followed: dict[str, list[Any]] = {}  # handler -> [version, removed, enabled]
    for event in driver.events():
        kind, (name, *rest) = event.topic.rpartition(".")[2], event.data or (None,)
        known = followed.get(name)
        if kind == "registered" and rest[2] == "registered":
            followed[name] = [rest[0], False, True]
        elif kind == "registered" and known is not None:
            assert known[1] == (rest[2] == "back")
            known[:2] = [rest[0], False]
        elif event.topic.startswith("hooks.hook.") and known is not None:
            index, value = KINDS[kind]
            assert known[index] != value
            known[index] = value
    for name, handler in registrations.load(driver.connection).items():
        assert followed[name] == [handler.version, handler.removed, handler.enabled]


def nothing(*arguments: Any) -> None:
    """Do nothing, in place of a rule."""


# Planted bugs: the module, the function, its replacement, and a script that exposes the bug.
MUTANTS: dict[str, tuple[Any, str, Callable[..., Any], list[tuple[Any, ...]]]] = {
    "a version is needed": (
        registering,
        "_replacement_problem",
        lambda connection, row, policy, own: policy["version"] <= row.version or None,
        [("register", "a", {"one": Policy(1, "x")}), ("register", "b", {"one": Policy(1, "y")})],
    ),
    "the last one wins": (
        registering,
        "_replacement_problem",
        nothing,
        [("register", "a", {"one": Policy(2, "x")}), ("register", "b", {"one": Policy(1, "y")})],
    ),
    "retention waits for removed ones": (
        handler_groups,
        "settle",
        nothing,
        [
            ("register", "a", {"one": Policy(1, "x")}),
            ("define", "one", None),
            ("register", "a", {}),
        ],
    ),
    "a removed member keeps its word": (
        registering,
        "_remove_unreported",
        nothing,
        [("register", "a", {"one": Policy(1, "x")}), ("leave", "a")],
    ),
    "a node's own group is protected as long as any has the handler": (
        handler_groups,
        "_node_has_handler",
        lambda connection, node, handler: True,
        [
            ("register", "a", {"one": Policy(1, "x", "node")}),
            ("define", "one", "b"),
            ("register", "b", {}),
        ],
    ),
    "only groups that are there are paused": (
        handler_groups,
        "is_disabled",
        nothing,
        [
            ("register", "a", {"one": Policy(1, "x")}),
            ("switch", "one", True),
            ("define", "one", None),
        ],
    ),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_model_detects_planted_bugs(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each script passes with the real rules and fails with the planted bug."""
    module, name, rule, script = MUTANTS[mutant]
    run(script)
    monkeypatch.setattr(module, name, rule)
    with pytest.raises(AssertionError):
        run(script)
