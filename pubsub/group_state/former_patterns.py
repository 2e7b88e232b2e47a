"""Keep a handler's progress when the topic patterns of its consumer group change.

Suppose that a handler for `a.*` at revision 100 and one for `b.*` at revision 150 are merged. The
new group restarts at 100, and must skip the `b.*` events up to 150. It therefore stores each
*former pattern* with the position that was reached for it. So it repeats no event, still handles
the backlog of a pattern that was removed, and continues a pattern that is added again.

A position (`inheritance`) has a *floor* for each partition, up to which all events are completed
except those listed as `waiting`. The *sources* are the groups whose positions are taken over. A
group with several patterns stores them as one string, separated by spaces.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import inheritance
from pubsub.group_state.group_tables import Group
from pubsub.group_state.inheritance import GroupPosition
from tremula.events.topics import compiled, pattern_covers, patterns_overlap, split_patterns
from tremula.limits.events import GROUP_PATTERNS_MAX


class FormerPattern(NamedTuple):
    """A pattern that a group, or one that it continues, had up to a revision."""

    pattern: str
    until: int
    position: GroupPosition

    def includes(self, topic: str, revision: int) -> bool:
        return revision <= self.until and compiled(self.pattern).matches(topic)


def load(connection: apsw.Connection, group: str, after: int = 0) -> list[FormerPattern]:
    """Return the former patterns of a group that may have events above a revision."""
    rows = connection.execute(
        "SELECT f.pattern, until, position FROM group_former_patterns AS f"
        " JOIN consumer_groups ON id = group_id WHERE name = ? AND until > ? ORDER BY f.pattern",
        (group, after),
    )
    found = []
    for pattern, until, packed in rows:
        floors, *waiting = msgpack.unpackb(packed)
        position = GroupPosition(max(floors), floors, frozenset(), dict(waiting))
        found.append(FormerPattern(pattern, until, position))
    return found


def unread(
    connection: apsw.Connection, floors: Mapping[str, int]
) -> Iterator[tuple[str, str, int]]:
    """Yield `(group, pattern, floor)` for unread events that a group's own row does not show.

    `floors` has the lowest floor of each group to consider. The events belong to a removed pattern
    that still has a backlog, or to a source whose position is not merged yet.
    """
    for name, pattern, until, current in connection.execute(
        "SELECT name, f.pattern, until, g.pattern FROM group_former_patterns AS f"
        " CROSS JOIN consumer_groups AS g ON id = group_id"
    ):
        if floors.get(name, until) < until and pattern not in split_patterns(current):
            yield name, pattern, floors[name]
    for name, pattern, floor in connection.execute(  # they have yet to be merged
        "SELECT g.name, s.pattern, (SELECT min(floor) FROM group_partitions WHERE group_id = s.id)"
        " FROM group_sources CROSS JOIN consumer_groups AS g ON g.id = group_id"
        " CROSS JOIN consumer_groups AS s ON s.id = source_id"
        " WHERE is_pending AND instr(g.pattern, ' ')"
    ):
        if name in floors:
            yield name, pattern, floor


def positions_for(apply: Apply, group: Group, pattern: str) -> list[GroupPosition]:
    """Return the positions that a group has reached for a current or former pattern."""
    position = inheritance.position_of(apply.connection, group)
    known = _patterns_of(apply, group, position)
    found = [each.position for each in known if pattern_covers(each.pattern, pattern)]
    return found if found and not patterns_overlap(group.pattern, pattern) else [position, *found]


def merge(
    apply: Apply,
    group: Group,
    sources: Sequence[Group],
    *,
    patterns: Collection[str],
    floor_max: int,
    omitted: Collection[str],
) -> GroupPosition:
    """Make the patterns of `sources` the group's former ones, and return where it must restart.

    `patterns` are the group's new patterns. The `omitted` patterns of the sources are not taken
    over. Each partition restarts at the lowest floor among the patterns that are still wanted or
    have a backlog, and at `floor_max` at the latest.
    """
    by_pattern: dict[str, list[FormerPattern]] = {}
    completions: set[int] = set()
    for source in sources:
        position = inheritance.position_of(apply.connection, source)
        completions |= position.completions
        for each in _patterns_of(apply, source, position._replace(completions=frozenset())):
            if each.pattern not in omitted:
                by_pattern.setdefault(each.pattern, []).append(each)
    former = [_union(alike) for alike in by_pattern.values()]
    start = _lowest(former, floor_max, resumed=())  # of the patterns that are new
    former += [
        FormerPattern(new, apply.revision, start) for new in patterns if new not in by_pattern
    ]
    _, floors, _, waiting = _lowest(former, floor_max, resumed=patterns)
    # Keep all patterns that may still have unhandled events, and the newest of the others.
    former.sort(key=lambda each: (-each.until, each.pattern))
    lowest = min([*floors, *waiting])
    needed = sum(each.until >= lowest for each in former)
    _store(apply, group, former[: needed + GROUP_PATTERNS_MAX])
    return GroupPosition(max([*floors, *completions]), floors, frozenset(completions), waiting)


def _lowest(
    former: Sequence[FormerPattern], floor_max: int, resumed: Collection[str]
) -> GroupPosition:
    """Return the lowest position of the patterns that are unfinished or `resumed`."""
    floors = [floor_max] * max((len(each.position.floors) for each in former), default=1)
    waiting: dict[int, int] = {}
    for pattern, until, position in former:
        waiting |= position.waiting
        for number in range(len(floors)):
            floor = position.floors[number % len(position.floors)]
            if floor < until or pattern in resumed:
                floors[number] = min(floors[number], floor)
    return GroupPosition(max(floors), floors, frozenset(), waiting)


def _patterns_of(apply: Apply, group: Group, position: GroupPosition) -> Iterator[FormerPattern]:
    """Yield a group's current and former patterns, each with a position reached for it.

    A former pattern appears twice: as it was stored, and with the group's progress since then.
    """
    for pattern in split_patterns(group.pattern):
        yield FormerPattern(pattern, apply.revision, position)
    for each in load(apply.connection, group.name):
        yield each
        floors = [min(floor, each.until) for floor in position.floors]
        waiting = {r: slot for r, slot in position.waiting.items() if r <= each.until}
        yield each._replace(position=position._replace(floors=floors, waiting=waiting))


def _union(alike: Sequence[FormerPattern]) -> FormerPattern:
    """Combine the records of one pattern. An event is completed if any of them covers it."""
    position = inheritance.union([each.position for each in alike])
    return FormerPattern(alike[0].pattern, max(each.until for each in alike), position)


def _store(apply: Apply, group: Group, former: Sequence[FormerPattern]) -> None:
    execute = apply.connection.execute
    execute("DELETE FROM group_former_patterns WHERE group_id = ?", (group.id,))
    for pattern, until, position in former:
        packed = msgpack.packb([position.floors, *sorted(position.waiting.items())])
        values = (group.id, pattern, until, packed)
        execute("INSERT INTO group_former_patterns VALUES(?, ?, ?, ?)", values)
