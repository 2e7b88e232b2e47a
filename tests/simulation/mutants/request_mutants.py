"""Bugs planted into request and reply. Each breaks one guarantee."""

import pytest

from cluster.core.node import timers
from cluster.core.server.request_reply import ReplyWaiters
from pubsub.publishing import replies
from tests.simulation.mutants.mutant import Mutant, edit
from tests.simulation.mutants.webhook_mutants import QUIET

REQUESTS = {**QUIET, "workloads": ("requests",)}


def a_waiter_that_went_away_is_kept(patch: pytest.MonkeyPatch) -> None:
    """A request is deleted only when its reply is fetched."""
    due = [each for each in timers.TIMERS if each.operation != "reply.expire"]
    patch.setattr(timers, "TIMERS", tuple(due))


REQUEST_MUTANTS = [
    Mutant(
        edit("a_wait_ends_a_millisecond_early", ReplyWaiters.wait, "due_ms < ", "due_ms <= "),
        "while a reply still counts",
        pinned=REQUESTS,
    ),
    Mutant(a_waiter_that_went_away_is_kept, "after (it|they) expired", pinned=REQUESTS),
    Mutant(
        edit("the_last_reply_wins", replies.accept, " AND answered IS NULL", ""),
        "was accepted after b|a waiter got b",
        pinned=REQUESTS,
    ),
    Mutant(
        edit("a_late_reply_is_accepted", replies.accept, " or due_ms < apply.steady_ms", ""),
        "after its deadline",
        pinned=REQUESTS,
    ),
    Mutant(
        edit("the_deadline_is_exclusive", replies.accept, "due_ms < apply", "due_ms <= apply"),
        "first reply in time was refused",
        pinned=REQUESTS,
    ),
    Mutant(
        edit("a_kept_reply_is_dropped", replies.forget, "later is True", "False"),
        "a waiter got None",
        pinned=REQUESTS,
    ),
    Mutant(
        edit(
            "a_fetched_reply_stays", replies.forget, "_delete(apply, [(request_id, size)])", "pass"
        ),
        "after it was fetched",
        pinned=REQUESTS,
    ),
    Mutant(
        edit(
            "any_client_gets_the_reply", ReplyWaiters.wait, " or found.requester != requester", ""
        ),
        "another client fetched",
        pinned=REQUESTS,
    ),
    Mutant(
        edit(
            "only_one_waiter_is_woken",
            ReplyWaiters._wake,
            "self._waiting.pop(request_revision, ())",
            "[*self._waiting.pop(request_revision, ())][:1]",
        ),
        "was woken",
        pinned=REQUESTS,
    ),
]
