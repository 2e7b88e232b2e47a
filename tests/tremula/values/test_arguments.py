"""The argument checks that operations share."""

import pytest

from tremula.limits.events import INTEGER_MAX
from tremula.values.arguments import are_counts, is_count


@pytest.mark.parametrize("value", [0, -1, INTEGER_MAX, INTEGER_MAX + 1, True, 1.0, "1", None, [1]])
def test_a_list_of_counts_is_checked_like_its_items(value: object) -> None:
    """The verdict is replicated, so the two checks must agree."""
    assert are_counts([1, value, 2]) == are_counts([value]) == is_count(value)
