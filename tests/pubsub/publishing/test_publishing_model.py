"""Compare publishing with options against a simple list-based model."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import operations
from tests.harness.entries import Driver
from tremula.limits.events import MESSAGE_ID_WINDOW_MS
from tremula.values.rejection import Rejection

REFUSED = "refused"


class Model:
    """Stores every event as (topic, message id, elapsed_ms)."""

    def __init__(self) -> None:
        self.events: list[tuple[str, str | None, int]] = []
        self.elapsed_ms = 0

    def publish(self, topic: str, options: dict[str, Any]) -> Any:
        """Return the revision, or REFUSED, and whether the event is a duplicate."""
        message_id = options.get("message_id")
        for revision, (of_topic, known, elapsed_ms) in enumerate(self.events, 1):
            is_young = self.elapsed_ms - elapsed_ms < MESSAGE_ID_WINDOW_MS
            if message_id is not None and (of_topic, known) == (topic, message_id) and is_young:
                return revision, True
        expected = options.get("expected_last_revision")
        if expected is not None and self.last(topic) > expected:
            return REFUSED, False
        self.events.append((topic, message_id, self.elapsed_ms))
        return len(self.events), False

    def last(self, topic: str) -> int:
        """Return the latest revision of a topic."""
        found = [revision for revision, event in enumerate(self.events, 1) if event[0] == topic]
        return max(found, default=0)

    def all_or_none(self, items: list[Any]) -> list[Any]:
        """Publish the items atomically, and return an empty list if any is refused."""
        before = list(self.events)
        results = [self.publish(item[0], item[5] or {}) for item in items]
        if any(result[0] == REFUSED for result in results):
            self.events = before
            return []
        return results


options = st.fixed_dictionaries(
    {},
    optional={
        "message_id": st.sampled_from("abc"),
        "expected_last_revision": st.integers(0, 12),
        "schema_version": st.just("1"),
    },
)
events = st.tuples(
    st.sampled_from(["t", "u"]),
    st.none(),
    st.just(b""),
    st.none(),
    st.none(),
    st.none() | options,
).map(list)
commands = st.one_of(
    st.tuples(st.just("publish"), events),
    st.tuples(st.just("publish_batch"), st.lists(events, min_size=1, max_size=5)),
    st.tuples(st.just("txn"), st.lists(events, min_size=1, max_size=4)),
)
scripts = st.lists(
    st.tuples(
        st.sampled_from([0, 1, MESSAGE_ID_WINDOW_MS // 2, MESSAGE_ID_WINDOW_MS - 1]),
        st.lists(commands, max_size=4),
        st.booleans(),
    ),
    max_size=8,
)


def expected_of(model: Model, name: str, argument: Any) -> Any:
    """Return the model's result for a command, in the protocol's format."""
    if name == "publish":
        return model.publish(argument[0], argument[5] or {})[0]
    first = len(model.events) + 1
    results = model.all_or_none(argument)
    if not results:
        return REFUSED
    if name == "txn":
        return [True, [revision for revision, _ in results]]
    old = [[position, revision] for position, (revision, is_old) in enumerate(results) if is_old]
    result = [first, len(model.events) + 1 - first]
    return [*result, old] if old else result


@pytest.mark.slow
@given(scripts)
def test_publish_options_match_the_model(script: list[tuple[int, list[Any], bool]]) -> None:
    """Covers duplicates in batches, expected revisions inside and outside transactions, and message
    ids that leave the window, whether purged or not."""
    driver, model = Driver(commits_each=False), Model()
    for passed_ms, batch, forgets in script:
        driver.elapsed_ms += passed_ms
        model.elapsed_ms = driver.elapsed_ms
        payloads, expected = [], []
        for name, argument in batch:
            if name == "txn":
                args = [[], [["publish", *item] for item in argument]]
            else:
                args = argument if name == "publish" else [argument]
            payloads.append(operations.pack(0, 0, name, args))
            expected.append(expected_of(model, name, argument))
        results = driver.entry(*payloads).results
        assert [REFUSED if isinstance(r, Rejection) else r for r in results] == expected
        if forgets:
            driver.do("message.forget", driver.elapsed_ms)
            driver.machine.commit()
        assert driver.machine.revision == len(model.events)
        known = {topic: model.last(topic) for topic in ("t", "u") if model.last(topic)}
        assert driver.machine.topics("", 9) == (sorted(known.items()), False)
    driver.connection.close()
