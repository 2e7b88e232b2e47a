"""Cluster-wide hook settings: which value wins, and which nodes' configuration files differ."""

from typing import Any

import pytest

from hooks.limits import PUBLISH_TOPICS_MAX
from hooks.replicated import settings
from tests.harness.entries import Driver


def changed(driver: Driver) -> list[tuple[Any, ...]]:
    """Return the data of all `hooks.system.settings_changed` events."""
    return [
        event.data for event in driver.events() if event.topic == "hooks.system.settings_changed"
    ]


def test_every_topic_is_published_by_default() -> None:
    """A new cluster has an empty `publish_topics`, which means all topics."""
    driver = Driver()
    assert settings.publish_topics(driver.connection) == ()
    assert settings.load(driver.connection) == {"publish_topics": []}


def test_first_node_sets_the_value_and_differing_nodes_are_reported() -> None:
    """The first node's value holds until an operator sets one, and differing nodes are listed."""
    driver = Driver()
    assert driver.do("hook.settings", {}, "a") == []
    first = driver.do("hook.settings", {"publish_topics": ["b.>", "a.*", "b.>"]}, "b")
    assert first == [["publish_topics", ["a.*", "b.>"], "set"]]
    assert driver.do("hook.settings", {"publish_topics": ["b.>", "a.*"]}, "c")[0][2] == "same"
    kept = driver.do("hook.settings", {"publish_topics": ["x"]}, "d")
    assert kept == [["publish_topics", ["a.*", "b.>"], "kept"]]
    assert settings.publish_topics(driver.connection) == ("a.*", "b.>")
    assert settings.differing(driver.connection) == [("d", "publish_topics", ["x"])]
    set_by_operator = driver.do("hook.settings", {"publish_topics": ["x"]}, actor="alice")
    assert set_by_operator == [["publish_topics", ["x"], "set"]]
    assert [item.node for item in settings.differing(driver.connection)] == ["b", "c"]
    assert changed(driver) == [
        ("publish_topics", ("a.*", "b.>"), None),
        ("publish_topics", ("x",), "alice"),
    ]


def test_operator_can_fix_the_default_value() -> None:
    """Setting the default explicitly emits no event, but stops nodes from overriding it."""
    driver = Driver()
    assert driver.do("hook.settings", {"publish_topics": []})[0][2] == "same"
    assert driver.do("hook.settings", {"publish_topics": ["x"]}, "a")[0][2] == "kept"
    assert settings.publish_topics(driver.connection) == ()
    assert changed(driver) == []


def test_new_node_report_replaces_the_previous_one() -> None:
    """A node is no longer listed as differing once its configuration drops the setting."""
    driver = Driver()
    driver.do("hook.settings", {"publish_topics": ["x"]})
    driver.do("hook.settings", {"publish_topics": ["y"]}, "a")
    assert settings.differing(driver.connection)
    driver.do("hook.settings", {}, "a")
    assert settings.differing(driver.connection) == []


@pytest.mark.parametrize(
    "arguments",
    [
        [None],
        [[]],
        [{"publish_topic": []}],
        [{"publish_topics": []}, ""],
        [{"publish_topics": []}, 7],
        [{"publish_topics": None}],
        [{"publish_topics": "x"}],
        [{"publish_topics": ["a..b"]}],
        [{"publish_topics": [5]}],
        [{"publish_topics": ["x"] * (PUBLISH_TOPICS_MAX + 1)}],
        [{"publish_topics": ["x" * 250 + f".{n}" for n in range(PUBLISH_TOPICS_MAX)]}],
    ],
)
def test_malformed_settings_change_nothing(arguments: list[Any]) -> None:
    """Unknown settings, invalid node names and invalid pattern lists are rejected."""
    driver = Driver()
    driver.do("put", "key", b"value")
    before = driver.rows()
    assert driver.do("hook.settings", *arguments).code == "malformed"
    assert driver.rows() == before
