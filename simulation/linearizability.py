"""Check whether a history of register operations is linearizable.

This is the search of Wing and Gong (1993) with the memoization of Lowe (2017), as in Knossos and
Porcupine. Each operation needs a linearization point between its invocation and its response, such
that running the operations in that order gives the same results. Keys are independent: a history is
linearizable if the history of each key is (Herlihy and Wing 1990, §3.2). Operations that ended with
`fail` are ignored. An operation that ended with `info`, or never ended, may take effect at any time
after its invocation, or not at all.

The search must not recurse, and must not return Linearizable after giving up. The worst case is
exponential, so a search that exceeds its limit returns Undecided.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from simulation.history import History, Kind, Operation, Outcome, quoted
from simulation.violation import Violation

VISITS_MAX = 2_000_000
"""Maximum visits to a call or a response, per key.

This takes a few seconds and at most a few hundred megabytes. A valid history needs a few visits per
operation, times the number of concurrent operations.
"""

EXPLANATION_LINES_MAX = 20
# per list; an explanation has two, plus up to 5 lines
_LISTED_MAX = (EXPLANATION_LINES_MAX - 5) // 2


@dataclass(frozen=True, slots=True)
class Linearizable:
    """The history is linearizable. `orders` holds a valid order of operations for each key."""

    orders: Mapping[str, tuple[Operation, ...]]


@dataclass(frozen=True, slots=True)
class NotLinearizable:
    """This key has no valid order. The explanation is human-readable and of bounded length."""

    key: str
    explanation: str


@dataclass(frozen=True, slots=True)
class Undecided:
    """The search for this key gave up after `visits` visits. This must not count as a pass."""

    key: str
    visits: int


Verdict = Linearizable | NotLinearizable | Undecided


def check(history: History, *, looks_max: int = VISITS_MAX) -> Verdict:
    """Check a finished history. A non-linearizable key takes precedence over an undecided one."""
    operations: dict[str, list[Operation]] = {}
    for operation in history.operations:
        operations.setdefault(operation.key, []).append(operation)
    orders: dict[str, tuple[Operation, ...]] = {}
    undecided: Undecided | None = None
    for key, of_key in operations.items():
        search = _Search(_steps(of_key))
        result = search.run(looks_max)
        if result is _Result.NO_ORDER:
            return NotLinearizable(key, _explanation(key, of_key, search))
        if result is _Result.UNDECIDED:
            undecided = undecided or Undecided(key, looks_max)
        orders[key] = tuple(search.order())
    return undecided or Linearizable(orders)


def require(history: History) -> None:
    """Raise Violation unless the history is known to be linearizable."""
    if not isinstance(verdict := check(history), Linearizable):
        raise Violation(str(verdict))


# -- Register constraints for the operations of one key -------------------------------------------

_EMPTY = 0  # register states are numbers; this one means empty
_UNSEEN = 1  # any of the values that no operation can tell apart
_ANY = -1  # for `needs`: any state is accepted
_NONE = -2  # for `avoids`: no state is excluded
_SAME = -3  # for `leaves`: the state is unchanged


class _Step(NamedTuple):
    """An operation as the search sees it.

    It can be placed when the register holds `needs` and not `avoids`. Afterwards the register holds
    `leaves`. Positions are twice the event's number.
    """

    operation: Operation
    called: int
    returned: int | None
    """The position by which the step must take effect, or None if the step is optional."""
    needs: int
    avoids: int
    leaves: int


def _steps(operations: list[Operation]) -> list[_Step]:
    """Convert one key's operations to steps, dropping those that prove nothing.

    Each unknown outcome would double the number of orders to try. Two rules reduce that cost:
    - If only one operation writes a value, it must have taken effect before the first response that
      observed the value. Values that are written more than once get no such bound.
    - A write with an unknown outcome can be dropped if no operation reads or expects its value. In
      any order, only another write or the end of the history can follow it, so the order is also
      valid without it. This holds whether or not the value is unique. It does not hold if a
      compare-and-set did not match, because that write may be the cause.
    """
    kept = [operation for operation in operations if _is_relevant(operation)]
    writers = Counter(operation.value for operation in kept if operation.value is not None)
    numbers: dict[str | None, int] = {None: _EMPTY}
    seen: dict[str, int] = {}  # value -> position of the first response that observed it
    mismatch = False
    for operation in kept:
        if operation.kind is Kind.CAS:
            numbers.setdefault(operation.expected, _UNSEEN + len(numbers))
            mismatch = mismatch or operation.result is False
        elif operation.kind is Kind.READ:
            numbers.setdefault(_read(operation), _UNSEEN + len(numbers))
        value, position = _observed_value(operation), _returned(operation)
        if value is not None and position is not None:
            seen[value] = min(position, seen.get(value, position))
    steps = []
    for operation in kept:
        called, returned = 2 * operation.invoked, _returned(operation)
        if operation.value in seen and writers[operation.value] == 1:
            known = seen[operation.value] - 1
            # If the value was observed before its write began, the search finds the violation.
            if known > called:
                returned = known if returned is None else min(known, returned)
        needs, avoids, leaves = _transition(operation, numbers)
        if returned is not None or leaves != _UNSEEN or mismatch:
            steps.append(_Step(operation, called, returned, needs, avoids, leaves))
    return steps


def _is_relevant(operation: Operation) -> bool:
    if operation.kind is Kind.READ:
        return operation.outcome is Outcome.OK
    return operation.outcome is not Outcome.FAIL


def _returned(operation: Operation) -> int | None:
    if operation.outcome is not Outcome.OK or operation.completed is None:
        return None
    return 2 * operation.completed


def _read(operation: Operation) -> str | None:
    assert not isinstance(operation.result, bool), "a read returns a value"
    return operation.result


def _observed_value(operation: Operation) -> str | None:
    """Return the value that this operation observed in the register, if any."""
    if operation.outcome is Outcome.OK and operation.kind is Kind.READ:
        return _read(operation)
    if operation.kind is Kind.CAS and operation.result is True:
        return operation.expected
    return None


def _transition(operation: Operation, numbers: Mapping[str | None, int]) -> tuple[int, int, int]:
    """Return the operation's `needs`, `avoids` and `leaves`."""
    written = numbers.get(operation.value, _UNSEEN)  # a delete writes None
    if operation.kind is Kind.READ:
        return numbers[_read(operation)], _NONE, _SAME
    if operation.kind is not Kind.CAS:
        return _ANY, _NONE, written
    expected = numbers[operation.expected]
    if operation.result is False:
        return _ANY, expected, _SAME
    # With an unknown outcome, a mismatch has no effect and need not be placed.
    return expected, _NONE, written


# -- The search -----------------------------------------------------------------------------------

_HEAD = 0


class _Result(Enum):
    FOUND = auto()
    NO_ORDER = auto()
    UNDECIDED = auto()


class _Search:
    """Depth-first search over the orders of one key's steps.

    Calls and responses form a linked list in event order. Any step that is called before the first
    response may be placed next; its call and response are then unlinked. Reaching a response means
    that its operation should already have been placed, so the search backtracks.

    Optional steps are not in the list. They are tried at a dead end, and only to enable the step
    that directly follows. An optional step that does not enable it is either unnecessary or can
    equally well be placed later.
    """

    def __init__(self, steps: list[_Step]) -> None:
        self._steps = steps
        required = [n for n, step in enumerate(steps) if step.returned is not None]
        required.sort(key=lambda n: steps[n].returned or 0)
        optional = [n for n, step in enumerate(steps) if step.returned is None]
        self._required = len(required)
        self._rank = [0] * len(steps)  # required steps in response order, optional in call order
        for ranked in (required, optional):
            for rank, n in enumerate(ranked):
                self._rank[n] = rank
        self._link(required)
        # Optional steps, indexed by `needs` and then grouped by effect. Steps in a group are
        # interchangeable, so they are only tried in call order.
        self._optional_by_needs: dict[int, dict[tuple[int, int, int], list[int]]] = {}
        for n in optional:
            alike = self._optional_by_needs.setdefault(steps[n].needs, {})
            alike.setdefault(steps[n][3:], []).append(n)
        # For each value that is written only once, how many required steps still need it.
        writers = Counter(step.leaves for step in steps)
        self._wanted = Counter(
            step.needs
            for step in steps
            if step.returned is not None and step.needs > _UNSEEN and writers[step.needs] == 1
        )
        # The placed steps are the first `_done` required steps in response order, the later ones in
        # the bitmask `_window`, and the optional ones in the bitmask `_optional`. This keeps a
        # search state small however long the history is.
        self._done = 0
        self._window = 0
        self._optional = 0
        self._state = _EMPTY
        self._pre_optional = _NONE  # the state before the last step, if that step was optional
        self._tried: dict[tuple[int, int, int, int], list[int]] = {}
        self._stack: list[tuple[int, int, int, int, int, int]] = []
        self._longest: list[int] = []
        self._longest_required = -1

    def _link(self, required: list[int]) -> None:
        """Build the linked list: a head, then one entry for each call and each response."""
        events = [(self._steps[n].called, n) for n in required]
        events += [(self._steps[n].returned or 0, n) for n in required]
        self._step_of = [-1]
        self._call_of = [-1] * len(self._steps)
        self._return_of = [-1] * len(self._steps)
        for place, (position, n) in enumerate(sorted(events), start=1):
            self._step_of.append(n)
            of = self._call_of if position == self._steps[n].called else self._return_of
            of[n] = place
        places = len(self._step_of)
        self._after: list[int] = [*range(1, places), -1]
        self._before: list[int] = [*range(-1, places - 1)]

    def run(self, looks_max: int) -> _Result:
        """Search for a valid order, with at most `looks_max` visits."""
        place = self._after[_HEAD]
        for _ in range(looks_max):
            if self._done == self._required:
                return _Result.FOUND
            n = self._step_of[place]
            if self._call_of[n] == place:
                place = self._after[_HEAD] if self._try(n) else self._after[place]
            elif self._try_optional(n):
                place = self._after[_HEAD]
            else:
                self._keep_longest()
                back = self._backtrack()
                if back is None:
                    return _Result.NO_ORDER
                place = back
        return _Result.FOUND if self._done == self._required else _Result.UNDECIDED

    def order(self) -> list[Operation]:
        """Return the operations placed so far, in order."""
        return [self._steps[saved[0]].operation for saved in self._stack]

    def longest(self) -> tuple[list[Operation], list[Operation], list[Operation]]:
        """Return the longest order found, the blocked operations and the later operations.

        A blocked operation could come next in real time, but cannot be placed.
        """
        placed = set(self._longest)
        left = [
            step
            for n, step in enumerate(self._steps)
            if n not in placed and step.returned is not None
        ]
        limit = min(step.returned for step in left if step.returned is not None)
        return (
            [self._steps[n].operation for n in self._longest],
            [step.operation for step in left if step.called < limit],
            [step.operation for step in left if step.called > limit],
        )

    def _try(self, n: int) -> bool:
        """Place step `n` next if the register allows it and the branch is not pruned."""
        step, state = self._steps[n], self._state
        if not _fits(step, state) or (
            self._pre_optional != _NONE and _fits(step, self._pre_optional)
        ):
            return False
        leaves = state if step.leaves == _SAME else step.leaves
        if leaves != state and self._wanted[state] > (step.needs == state):
            return False  # another step still needs the current value, which is never rewritten
        done, window, optional, helped = self._done, self._window, self._optional, _NONE
        if step.returned is None:
            if leaves == state:
                return False
            optional |= 1 << self._rank[n]
            helped = state
        else:
            window |= 1 << (self._rank[n] - done)
            while window & 1:
                window >>= 1
                done += 1
        # Prune if this state was reached before with a subset of these optional steps: that visit
        # had every choice that remains now.
        tried = self._tried.setdefault((leaves, done, window, helped), [])
        if any(fewer & ~optional == 0 for fewer in tried):
            return False
        tried.append(optional)
        self._stack.append((n, state, self._done, self._window, self._optional, self._pre_optional))
        self._state, self._pre_optional = leaves, helped
        self._done, self._window, self._optional = done, window, optional
        if step.returned is not None:
            if step.needs in self._wanted:
                self._wanted[step.needs] -= 1
            self._lift(n)
        return True

    def _try_optional(self, first: int) -> bool:
        """Place an optional step that is called before the earliest response, that of `first`.

        Steps that were already tried from this state are rejected.
        """
        limit = self._steps[first].returned or 0
        for needs in (_ANY, self._state):
            for alike in self._optional_by_needs.get(needs, {}).values():
                for n in alike:
                    if not self._optional >> self._rank[n] & 1:
                        if self._steps[n].called < limit and self._try(n):
                            return True
                        break
        return False

    def _backtrack(self) -> int | None:
        """Undo the last placement and return where to resume, or None if the search is exhausted.

        A step that fits and leaves the register unchanged blocks no other step. If placing it leads
        to a dead end, so does every alternative, and the previous step is undone too.
        """
        while self._stack:
            saved = self._stack.pop()
            n, self._state, self._done, self._window, self._optional, self._pre_optional = saved
            if self._steps[n].returned is None:
                return self._after[_HEAD]  # `_try` rejects the steps already tried from here
            self._unlift(n)
            if self._steps[n].needs in self._wanted:
                self._wanted[self._steps[n].needs] += 1
            if self._steps[n].leaves != _SAME:
                return self._after[self._call_of[n]]
        return None

    def _lift(self, n: int) -> None:
        for place in (self._call_of[n], self._return_of[n]):
            before, after = self._before[place], self._after[place]
            self._after[before] = after
            if after >= 0:
                self._before[after] = before

    def _unlift(self, n: int) -> None:
        for place in (self._return_of[n], self._call_of[n]):
            before, after = self._before[place], self._after[place]
            self._after[before] = place
            if after >= 0:
                self._before[after] = place

    def _keep_longest(self) -> None:
        required = self._done + self._window.bit_count()
        if required > self._longest_required:
            self._longest_required = required
            self._longest = [saved[0] for saved in self._stack]


def _fits(step: _Step, state: int) -> bool:
    return step.needs in (_ANY, state) and step.avoids != state


# -- The explanation ------------------------------------------------------------------------------


def _explanation(key: str, operations: list[Operation], search: _Search) -> str:
    order, stuck, later = search.longest()
    held: str | None = None
    for operation in order:
        # A compare-and-set with an unknown outcome is placed only where it matched.
        if operation.kind is not Kind.READ and operation.result is not False:
            held = operation.value
    lines = [f"key {key}: the longest order that fits has {len(order)} operations, at its end:"]
    if len(order) > _LISTED_MAX:
        lines.append("  ...")
    lines += [f"  {operation}" for operation in order[-_LISTED_MAX:]]
    lines.append(f"then it holds {quoted(held)}, and one of these must come next:")
    lines += [
        f"  {operation}{_obvious_cause(operation, operations)}" for operation in stuck[:_LISTED_MAX]
    ]
    if len(stuck) > _LISTED_MAX:
        lines.append(f"  and {len(stuck) - _LISTED_MAX} more")
    waiting = [
        operation for operation in later if held is not None and _observed_value(operation) == held
    ]
    if waiting:
        lines.append(f"but a later operation still sees this value: {waiting[-1]}")
    return "\n".join(lines)


def _obvious_cause(stuck: Operation, operations: list[Operation]) -> str:
    """Return the reason why `stuck` can never be placed, if there is an obvious one."""
    value = _observed_value(stuck)
    if value is None:
        return ""
    outcomes = {operation.outcome for operation in operations if operation.value == value}
    if not outcomes:
        return ": no operation wrote that value"
    return ": that write failed" if outcomes == {Outcome.FAIL} else ""
