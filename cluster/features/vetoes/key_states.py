"""The state of the keys of one request, as veto rules see it.

A veto rule checks a write (an *item*) before it is applied, and may ask whether its key exists or
which version it has. Each key is read once, so that all rules see the same revision, however long
they take. A write also sees the earlier writes of its request. An item inside a transaction has
`branch = (transaction, number of the branch)`. Pure code, no I/O.
"""

from collections.abc import Callable, Iterator

from cluster.core.machine.machine import Machine
from cluster.features.vetoes.increments import KeyContent, stored_content
from cluster.features.vetoes.proposed_changes import ABSENT, KEY_OPERATIONS, KeyState, ProposedItem
from hooks.vetoes.rule import Operation


class KeyStates:
    """The keys that one request reads and changes."""

    __slots__ = ("_changed", "_contents", "_kept", "_machine", "_stored")

    def __init__(self, machine: Callable[[], Machine]) -> None:
        """`machine` returns the current state: a snapshot may replace it during the request."""
        self._machine = machine
        self._stored: dict[str, KeyState] = {}
        self._contents: dict[str, KeyContent] = {}
        self._kept: dict[str, ProposedItem] = {}  # each key's last change among the accepted items
        self._changed: dict[str, ProposedItem] = {}  # the same for the items being evaluated

    def stored(self, key: str) -> KeyState:
        """Return the applied state of a key, as it was when the request first read it."""
        found = self._stored.get(key)
        if found is None:
            revisions = self._machine().revisions(key)
            found = self._stored[key] = ABSENT if revisions is None else KeyState(*revisions)
        return found

    def content(self, key: str) -> KeyContent:
        """Return what an increment finds in a key. Call it before `stored`, which then agrees."""
        if key not in self._contents:
            assert key not in self._stored, "the value must belong to the revision"
            row = self._machine().get(key)
            self._contents[key] = stored_content(row)
            self._stored[key] = ABSENT if row is None else KeyState(*row[2:5])
        return self._contents[key]

    def link_earlier_changes(self, items: list[ProposedItem]) -> Iterator[None]:
        """Set `before` in each item whose key an earlier item changes, so that a key that may be
        written once cannot be written twice in one request. Yields after each read of a key.

        The branches of a transaction do not see each other. Either may be taken, so what follows
        the transaction sees the puts of both and the deletes of neither.
        """
        changed = self._changed = {}
        in_branch: dict[tuple[object, str], ProposedItem] = {}
        transaction: int | None = None
        for index, item in enumerate(items):
            if item.operation not in KEY_OPERATIONS:
                continue
            key, branch = item.about, item.branch
            current = None if branch is None else branch[0]
            if current != transaction:
                transaction = current
                changed |= _puts(in_branch)
                in_branch = {}
            if last := in_branch.get((branch, key)) or changed.get(key) or self._kept.get(key):
                items[index] = item = item._replace(before=self._after(last))
                yield None
            if branch is None:
                changed[key] = item
            else:
                in_branch[branch, key] = item
        if in_branch:
            changed |= _puts(in_branch)

    def accept_changes(self) -> None:
        """Make the items of the last `link_earlier_changes` visible to later ones: they passed."""
        self._kept |= self._changed

    def _after(self, item: ProposedItem) -> KeyState:
        """Return the state of a key after an item, whose revision is not known yet."""
        if item.operation == Operation.DELETE:
            return ABSENT
        before, now = item.before or self.stored(item.about), self._machine().revision + 1
        return KeyState(before.create_revision or now, now, before.version + 1)


def _puts(in_branch: dict[tuple[object, str], ProposedItem]) -> dict[str, ProposedItem]:
    return {item.about: item for item in in_branch.values() if item.operation == Operation.PUT}
