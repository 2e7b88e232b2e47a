"""Follow a runner's progress through a series, and pass each outcome to the handler's work.

A *series* is a list of attempts that a runner gets at once and runs one by one
(`scheduling/series.py`). The runner calls `advance` as attempts succeed, and `cut` if the series
takes too long. `end` gets the outcome of the last attempt that has started. Events that have not
started return to their queues.

The runner does not wait for the node between attempts. So the node may refuse an outcome when later
events of the same key have already run. Those *overtakers* do not count: `end` puts them back, so
that they run again in order.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from hooks.attempts.attempt import Attempt, Follower
from hooks.execution.events.partition import Item
from hooks.execution.work.handler_work import HandlerWork
from tremula.runtime.calls.outcomes import Outcome, Succeeded


class RunningSeries:
    """Implements `AttemptSeries`."""

    def __init__(
        self,
        work: HandlerWork,
        first: Attempt,
        items: Sequence[Item],
        record: Callable[[Item, Attempt, Outcome | None, int], None],
        record_success: Callable[[Item, Succeeded, int], None],
        on_cut: Callable[[], None],
    ) -> None:
        """`record` and the faster `record_success` get an outcome, and how many milliseconds after
        the series its attempt began."""
        self._work = work
        self._new_attempt = partial(  # `dataclasses.replace` takes three times as long
            Attempt,
            handler=first.handler,
            number=first.number,
            cluster_id=first.cluster_id,
            earlier=first.earlier,
        )
        self._current = items[0]
        self._waiting = deque(items[1:])
        self._record = record
        self._record_success = record_success
        self._on_cut = on_cut
        self._elapsed_us = 0  # until the current attempt began
        # The node may refuse the effects of an attempt after the runner has continued. That event
        # is retried after the series, and the later attempts of its key do not count.
        self._refused: dict[str, tuple[Item, Outcome | None]] = {}
        self._overtakers: list[Item] = []  # the events of those later attempts

    @property
    def following(self) -> list[Follower]:
        """The events after the current one, in the form that the runner needs (see `Follower`)."""
        following = []
        # The runner reports its progress before a key repeats. `unreported` has the keys since its
        # last report, and `previous` has the latest revision of each key.
        unreported = {self._current.key}
        previous = {self._current.key: self._current.revision}
        uncommitted = self._work.transactions.uncommitted
        for item in self._waiting:
            assert item.delivery is not None, "it is not finished"
            repeats_key = item.key in unreported
            if repeats_key:
                unreported.clear()
            unreported.add(item.key)
            follows = previous.get(item.key) or uncommitted.follows(item)
            previous[item.key] = item.revision
            following.append((item.delivery, item.partition.token, repeats_key, follows))
        return following

    def advance(self, outcomes: Sequence[Outcome | None]) -> None:
        """Record the outcomes of the next attempts in order. Hot path."""
        outcomes = outcomes[: len(self._waiting)]
        self._work.begin_following(len(outcomes))
        for outcome in outcomes:
            item = self._current
            self._current = self._waiting.popleft()
            if item.key in self._refused:
                item.stop = None
                self._overtakers.append(item)
            elif isinstance(outcome, Succeeded):
                self._record_success(item, outcome, self._elapsed_us // 1000)
                self._elapsed_us += outcome.took_us or 0
            else:
                item.stop = None  # it has ended, so `hooks.flush` does not wait for it
                self._refused[item.key] = item, outcome
        # The service must checkpoint these outcomes now. No `cut` will wake it during the last
        # attempt, however long that takes.
        if not self._waiting:
            self._on_cut()

    def cut(self) -> Attempt:
        """Put back the events that have not started, and return the current attempt."""
        self._return_waiting(were_held=True)
        self._on_cut()
        return self._attempt_of(self._current)

    def end(self, outcome: Outcome | None) -> None:
        """End the current attempt, and the series with it."""
        self._return_waiting(were_held=not isinstance(outcome, Succeeded))
        if self._current.key in self._refused:
            outcome = None
        ended = [(self._current, outcome), *((item, None) for item in self._overtakers)]
        for item, result in (*ended, *self._refused.values()):
            self._record(item, self._attempt_of(item), result, self._elapsed_us // 1000)

    def _return_waiting(self, *, were_held: bool) -> None:
        self._work.return_following(self._waiting, were_held=were_held)
        self._waiting.clear()

    def _attempt_of(self, item: Item) -> Attempt:
        assert item.delivery is not None, "it is not finished"
        return self._new_attempt(deliveries=(item.delivery,), token=item.partition.token)
