"""Event ids and revisions across restores."""

from tremula.events import ancestry
from tremula.events.ancestry import ClusterId

THIRD = ClusterId.of("third", [("first", 10, 101), ("second", 120, 501)])


def test_an_event_id_names_the_cluster_in_which_it_happened() -> None:
    """Restored events keep their ids through any number of restores."""
    found = [ancestry.event_id(THIRD, revision) for revision in (10, 101, 120, 501)]
    assert found == ["first-10", "second-101", "second-120", "third-501"]
    assert ancestry.event_id("plain", 7) == "plain-7"


def test_only_readers_of_lost_events_are_refused() -> None:
    """A reader may resume after any restored event, and at the start of a new history."""
    refused = [each for each in range(600) if ancestry.lost_with(THIRD, each)]
    assert refused == [*range(12, 101), *range(122, 501)]


def test_clusters_share_the_events_of_their_common_ancestor() -> None:
    """This also holds for two restores of different backups, and in both directions."""
    sibling = ClusterId.of("sibling", [("first", 7, 101)])
    shared = [ancestry.shared_until(THIRD, other) for other in ("first", sibling, "unrelated")]
    assert shared == [10, 7, 0]
    assert ancestry.shared_until("first", THIRD) == 10
    assert ancestry.shared_until(THIRD, "third") > 2**62


def test_skipped_revisions_are_not_counted() -> None:
    """A range may start or end inside a gap."""
    ranges = (1, 501), (5, 50), (50, 102), (130, 140), (502, 501)
    assert [ancestry.count_revisions(THIRD.ancestors, *each) for each in ranges] == [31, 6, 2, 0, 0]
