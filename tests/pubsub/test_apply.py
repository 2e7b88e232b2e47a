"""`Apply.alike`, which reports whether all events of an entry share topic, key and metadata."""

from functools import partial
from typing import Any

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub.apply import Apply
from tremula.values.rejection import Rejection

metas = st.sampled_from([None, ["ann"], ["bob"]])
events = st.tuples(st.sampled_from(["t", 7]), st.sampled_from([None, "k"]), st.binary(max_size=1))
steps = st.tuples(st.lists(events, min_size=1, max_size=3), metas, st.booleans(), st.booleans())


@pytest.mark.slow
@given(st.lists(steps, max_size=4))
def test_alike_is_set_only_for_uniform_events(script: list[Any]) -> None:
    """`alike` is set only if all events share those fields, even after a rollback."""
    apply = Apply(apsw.Connection(":memory:"))
    emitted: list[tuple[Any, ...]] = []
    refused = False

    def emit_and_reject(batch: list[Any], meta: Any, is_batched: bool) -> Rejection:
        if is_batched:
            apply.emit_all([(topic, key, data, meta) for topic, key, data in batch])
        else:
            for topic, key, data in batch:
                apply.emit(topic, key, data, meta)
        return Rejection("no", "")

    for batch, meta, is_batched, refuses in script:
        if refuses:
            refused = True
            apply.atomically(partial(emit_and_reject, batch, meta, is_batched))
        else:
            emit_and_reject(batch, meta, is_batched)
            emitted += [(topic, key, meta) for topic, key, _ in batch]
    if apply.shared_terms is not None and emitted:
        assert all(terms == apply.shared_terms for terms in emitted)
    if emitted and not refused and all(terms == emitted[0] for terms in emitted):
        assert apply.shared_terms == emitted[0]
    apply.begin(1, 0, 0, 0)
    assert apply.shared_terms is None
