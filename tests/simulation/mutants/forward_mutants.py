"""Bugs planted into forwarding. Each breaks one guarantee."""

from collections.abc import Iterable

import pytest

from cluster.features.forwarding import handler, plan, target
from cluster.features.forwarding.plan import ForwardPosition
from tests.simulation.mutants.mutant import Mutant, edit
from tests.simulation.mutants.webhook_mutants import QUIET
from tremula import effects
from tremula.runtime.api.delivery import Delivery

FORWARDS = {**QUIET, "safety_s": 6.0, "workloads": ("forwards",)}


def a_forward_doubles_after_a_crash(patch: pytest.MonkeyPatch) -> None:
    """The handler ignores its position in the target cluster."""

    def fresh(deliveries: Iterable[Delivery], place: ForwardPosition) -> list[Delivery]:
        return list(deliveries)

    patch.setattr(plan, "unforwarded", fresh)


def a_late_request_still_counts(patch: pytest.MonkeyPatch) -> None:
    """A transaction commits even if the position has moved since it was read."""
    patch.setattr(target, "compare", lambda *_: effects.compare("nobody", "mod_revision", "=", 0))


FORWARD_MUTANTS = [
    Mutant(a_forward_doubles_after_a_crash, "forwarded twice", pinned=FORWARDS),
    Mutant(a_late_request_still_counts, "forwarded twice", pinned=FORWARDS),
    Mutant(
        edit("an_event_goes_in_a_circle", plan.publish_item, "has_passed(path, target) or ", ""),
        "forwarded twice or needlessly",
        pinned=FORWARDS,
    ),
    Mutant(
        edit(
            "a_replay_is_deduplicated",
            plan.publish_item,
            "None if delivery.replayed else origin",
            "origin",
        ),
        "forward forwarded Event",
        pinned=FORWARDS,
    ),
    Mutant(
        edit("a_change_is_sent_back", handler._mirror, "plan.has_passed(path, target_id) or ", ""),
        "mirror forwarded twice or needlessly",
        pinned=FORWARDS,
    ),
    Mutant(
        edit(
            "a_mirrored_key_never_expires",
            plan._put,
            "put(key, value, ttl=as_duration(left_ms))",
            "put(key, value)",
        ),
        "mirror forwarded Event",
        pinned=FORWARDS,
    ),
    Mutant(
        edit(
            "the_copy_skips_new_keys",
            plan.missing_effects,
            "other is None or other.value != each.value or not _has_same_expiry(other, each)",
            "other is not None and other.value != each.value",
        ),
        "left out|Forwards are done",
        pinned=FORWARDS,
    ),
    Mutant(
        edit(
            "a_trigger_copies_nothing",
            handler._mirror,
            'ForwardPosition(each.revision, "")',
            'ForwardPosition(each.revision, "~")',
        ),
        "Forwards are done",
        pinned=FORWARDS,
    ),
    Mutant(
        edit("a_copy_is_not_resumed", handler._copy, "copied if more else None", "None"),
        "left out",
        pinned=FORWARDS,
    ),
]
