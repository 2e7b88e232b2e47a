"""Tests for divergence detection, which stops a node whose state differs from the majority's."""

import pytest

from cluster.core.storage.divergence import Diverged, Divergence

VOTERS = ("a", "b", "c")


def test_a_node_that_differs_from_a_quorum_stops() -> None:
    """A node stops once two of three voters report a digest that differs from its own."""
    divergence = Divergence()
    divergence.report("b", 64, b"other")
    divergence.check({64: b"mine"}, VOTERS, 2)
    divergence.report("c", 64, b"other")
    with pytest.raises(Diverged, match="at log index 64"):
        divergence.check({64: b"mine"}, VOTERS, 2)


def test_a_minority_that_differs_is_only_counted() -> None:
    """A mismatch with a single voter is only counted, since that voter must stop itself."""
    divergence = Divergence()
    divergence.report("b", 64, b"mine")
    divergence.report("c", 64, b"other")
    divergence.check({64: b"mine"}, VOTERS, 2)
    assert (divergence.mismatches, divergence.mismatches_with) == (1, {"c": 1})


def test_report_is_compared_once_its_index_is_applied() -> None:
    """A report for an index that this node has not applied yet is compared later."""
    divergence = Divergence()
    divergence.report("b", 128, b"other")
    divergence.report("c", 128, b"other")
    divergence.check({64: b"mine"}, VOTERS, 2)
    with pytest.raises(Diverged):
        divergence.check({128: b"mine"}, VOTERS, 2)


def test_digest_is_reported_once_per_interval() -> None:
    """A digest is due every 64 entries and is reported only once."""
    divergence = Divergence()
    assert divergence.due(70, {64: b"d"}) == (64, b"d")
    assert divergence.due(71, {64: b"d"}) is None
    assert divergence.due(140, {128: b"e"}) == (128, b"e")
