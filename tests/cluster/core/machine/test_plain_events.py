"""Events of the most common shape are published together, with the results of single ones."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import transactions
from cluster.core.machine.publishing import TYPED_PLAIN_SINCE
from tests.harness.entries import Driver

PLAIN = st.tuples(
    st.just("publish"), st.sampled_from("ab"), st.sampled_from([None, "k"]), st.binary(max_size=2),
    st.sampled_from([None, "text/plain"]), st.none(), st.none(),
).map(list)  # fmt: skip
OTHERS = st.sampled_from([
    ["put", "k", b"v"], ["put", "k", b"v", None, 99], [], 7, ["publish", "a", None, b""],
    ["publish", "", None, b"", None, None], ["publish", "a", None, b"", 7, None],
    ["publish", "a", None, b"", None, None, {"expected_last_revision": 0}],
])  # fmt: skip


@pytest.mark.slow
@given(st.lists(PLAIN, max_size=4), st.lists(OTHERS, max_size=2), st.booleans())
def test_a_transaction_has_the_same_outcome_in_bulk(
    events: list[Any], others: list[Any], exists: bool
) -> None:
    """Its results, refusals and stored events do not depend on the shortcut."""
    outcomes = []
    for items_min in (1, 99):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(transactions, "BULK_ITEMS_MIN", items_min)
            driver = Driver()
            result = driver.do("txn", [["k", "exists", "=", exists]], events + others, [])
            outcomes.append((result, driver.machine.digest, driver.machine.topics("", 9)))
    assert outcomes[0] == outcomes[1]


def test_an_empty_topic_is_refused_in_a_batch() -> None:
    """Older entries accepted it, but only if no event had a content type."""
    empty, typed = ["", None, b"", None, None], ["a", None, b"", "text/plain", None]
    assert Driver().do("publish_batch", [empty]).code == "malformed"
    old = Driver(version=TYPED_PLAIN_SINCE - 1)
    assert old.do("publish_batch", [empty]) == [1, 1]
    assert old.do("publish_batch", [empty, typed]).code == "malformed"
