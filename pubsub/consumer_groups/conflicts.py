"""The events of a checkpoint that stay uncompleted because a transaction has conflicted.

A *chain* lists events of one key in the order in which they ran. If one conflicts, it runs again,
and the later ones must not overtake it.
"""

from collections.abc import Container, Mapping
from typing import Any, Final

from tremula.values import read_sets
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_LISTS: Final = (list, tuple)  # faster than a union


class Conflicts:
    """The chains of one checkpoint, and where they were cut."""

    def __init__(self) -> None:
        self.undone: dict[int, dict[int, None]] = {}  # the uncompleted events, by partition
        self.rows: list[list[Any]] = []  # [partition, revision, code, detail] for each of them
        self.positions: dict[int, tuple[int, list[int], int]] = {}  # partition, chain, index
        self._oldest: dict[int, int] = {}  # by partition
        self._cut: set[int] = set()

    @classmethod
    def parse(cls, chains: Any, done: Mapping[int, Container[int]]) -> Conflicts | Rejection:
        """`done` has the events that the checkpoint lists as completed, by partition."""
        conflicts = cls()
        if not isinstance(chains, list | tuple | None):
            return malformed("chains: expected a list of [partition, revision, ...]")
        positions, oldest = conflicts.positions, conflicts._oldest
        for chain in chains or ():
            if not isinstance(chain, _LISTS) or not chain or not all(map(is_count, chain)):
                return malformed("chains: expected a list of [partition, revision, ...]")
            partition, *revisions = chain
            for index, revision in enumerate(revisions):
                if revision in positions or revision not in done.get(partition, ()):
                    return malformed("chains: each event must be listed once, and as completed")
                positions[revision] = partition, revisions, index
                if partition not in oldest or revision < oldest[partition]:
                    oldest[partition] = revision
        return conflicts

    def lowest_floor(self, partition: int, floor: int) -> int:
        """Return the floor of a partition if all of its chains conflict."""
        return min(floor, self._oldest.get(partition, floor + 1) - 1)

    def cut(self, revision: int, rejection: Rejection) -> bool:
        """Undo an event and the rest of its chain, if its effects were rejected for a conflict."""
        if rejection.code not in read_sets.RETRIED or revision not in self.positions:
            return False
        self.undo(revision, rejection)
        return True

    def share_with(self, other: Conflicts) -> None:
        """Let the cuts of other chains of the same checkpoint count as cuts of these."""
        other.undone, other.rows = self.undone, self.rows
        for partition, revision in other._oldest.items():
            self._oldest[partition] = min(revision, self._oldest.get(partition, revision))

    def undo(self, revision: int, rejection: Rejection) -> None:
        """Undo an event and the rest of its chain."""
        partition, chain, index = self.positions[revision]
        undone = self.undone.setdefault(partition, {})
        detail = rejection.detail
        for each in chain[index:]:
            if each in self._cut:
                break
            self._cut.add(each)
            if each in undone:  # by the other chains
                continue
            undone[each] = None
            self.rows.append([partition, each, rejection.code, detail])
            detail = ""
