"""Hypothesis strategies for topics and patterns."""

from hypothesis import strategies as st

segments = st.sampled_from(["a", "b", "ab", "orders", "a+b", "é"])
topics = st.lists(segments, min_size=1, max_size=5).map(".".join)
patterns = st.builds(
    lambda parts, rest: ".".join([*parts, *rest]),
    st.lists(segments | st.just("*"), min_size=1, max_size=4),
    st.sampled_from([[], [], [">"]]),
) | st.just(">")
