"""Tests for the forwarding plan, which mirrors keys and events between two sites.

Handlers crash at random points. Planted bugs show that each rule of the plan is necessary.
"""

import json
from random import Random
from typing import Any

import pytest

from cluster.features.forwarding import plan
from cluster.features.forwarding.plan import ORIGIN, PATH, Closed, ForwardedEvent, ForwardPosition
from tests.hooks.workbench import write_event
from tremula.client.api.results import Entry
from tremula.effects import Effect
from tremula.events.ancestry import ClusterId
from tremula.events.event import Event
from tremula.limits.keys import HEADERS_MAX, PAYLOAD_BYTES_MAX
from tremula.protocol import REPLY_UNTIL
from tremula.runtime.api.delivery import Delivery

NOW_MS = 1_700_000_000_000
SEEDS = 50
WRITES = 60


def _entry(key: str, value: bytes, revision: int, expires_ms: int | None = None) -> Entry:
    return Entry(key, value, revision, revision, 1, expires_ms)


class Site:
    """A minimal model of a cluster: its keys, its log and its forwarding handler's position."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.keys: dict[str, Entry] = {}
        self.log: list[Event] = []
        self.handled = 0

    def do(self, effects: list[Effect], cause: str | None = None) -> None:
        for effect in effects:
            key, value, *rest = effect.arguments
            assert isinstance(key, str)
            revision = len(self.log) + 1
            if effect.name == "delete":
                if self.keys.pop(key, None) is not None:
                    deleted = {"topic": "hooks.kv.delete_committed", "data": (1, 1)}
                    self.log.append(write_event(revision, key, causation_id=cause, **deleted))
                continue
            assert isinstance(value, bytes)
            ttl_ms = rest[0] if rest else None
            expires_ms = NOW_MS + ttl_ms if isinstance(ttl_ms, int) else None
            self.keys[key] = _entry(key, value, revision, expires_ms)
            data: tuple[Any, ...] = (value, revision, 1, 0, expires_ms)
            if key.endswith("secret"):  # simulates a capture rule
                data = (None, revision, 1, 0, expires_ms, "none", len(value), None)
            self.log.append(write_event(revision, key, causation_id=cause, data=data))


def forward(source: Site, target: Site, random: Random) -> None:
    """Run one forwarding attempt, which may crash after any step and is then retried."""
    name = f"{plan.POSITION_PREFIX}{source.name}/h"
    events = source.log[source.handled : source.handled + random.randint(1, 8)]
    position = ForwardPosition.of(name, target.keys.get(name))
    new = plan.unforwarded([Delivery(each, each.topic, False) for each in events], position)
    items = []
    for each in new:
        path = plan.path_of_change(each)
        if target.name in path or not plan.is_mirrored(each, "shop/"):
            continue
        read = {str(each.event.key): source.keys.get(str(each.event.key))}
        effect = plan.mirror_effect(each, read, NOW_MS)
        items.append(ForwardedEvent(each.revision, effect, " ".join([*path, source.name])))
    for step in plan.plan_steps(items):
        if random.random() < 0.2:
            return
        save_position = Effect("put", (name, ForwardPosition(step.done).text.encode()))
        target.do([*step.effects, save_position], f"{PATH} {step.path}")
    if random.random() < 0.8:
        source.handled += len(events)


def find_violation(seed: int) -> str | None:
    """Mirror random writes between two sites, and return the violation found, if any."""
    random = Random(seed)
    east, west = Site("east"), Site("west")
    writes = {"east": 0, "west": 0}
    for number in range(WRITES):
        site = random.choice((east, west))
        key = f"shop/{site.name}/{random.choice(('a', 'b', 'secret'))}"
        if random.random() < 0.2:
            writes[site.name] += key in site.keys
            site.do([Effect("delete", (key, None))])
        else:
            writes[site.name] += 1
            ttl_ms = random.choice((None, 60_000))
            site.do([Effect("put", (key, str(number).encode(), ttl_ms))])
        while random.random() < 0.5:
            forward(*random.choice(((east, west), (west, east))), random)
    for _ in range(50 * WRITES):
        if east.handled == len(east.log) and west.handled == len(west.log):
            break
        forward(*random.choice(((east, west), (west, east))), random)
    else:
        return "it goes in circles"
    mirrored = [
        {
            key: (row.value, row.expires_ms)
            for key, row in site.keys.items()
            if key.startswith("shop/")
        }
        for site in (east, west)
    ]
    if mirrored[0] != mirrored[1]:
        return "the sites differ"
    for source, target in ((east, west), (west, east)):
        copies = [each for each in target.log if str(each.key).startswith(f"shop/{source.name}/")]
        if len(copies) > writes[source.name]:
            return "something is there twice"
    return None


def test_sites_converge_without_duplicates() -> None:
    """For every seed, both sites converge and no write is applied twice."""
    assert [found for seed in range(SEEDS) if (found := find_violation(seed))] == []


@pytest.mark.parametrize(
    ("rule", "broken"),
    [
        ("unforwarded", lambda deliveries, place: list(deliveries)),  # duplicates after a crash
        ("path_of_change", lambda delivery: []),  # changes echo back to their origin
        ("has_new_state", lambda delivery: True),  # relies on a value that is not in the log
        ("plan_steps", lambda items: []),
    ],
)
def test_planted_bug_is_detected(
    rule: str, broken: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Disabling any one forwarding rule makes at least one seed fail."""
    monkeypatch.setattr(plan, rule, broken)

    def breaks(seed: int) -> bool:
        try:
            return find_violation(seed) is not None
        except AssertionError:
            return True

    assert any(breaks(seed) for seed in range(SEEDS))


def test_replayed_change_forwards_the_current_value() -> None:
    """A replayed change forwards the key's current state, so it cannot overwrite a newer value."""
    replayed = Delivery(write_event(3, "k", b"old"), "hooks.kv.write_committed", False, fact=9)
    assert not plan.has_new_state(replayed)
    now = plan.mirror_effect(replayed, {"k": _entry("k", b"new", 7)}, NOW_MS)
    assert now == Effect("put", ("k", b"new", None, None))
    assert plan.mirror_effect(replayed, {"k": None}, NOW_MS) == Effect("delete", ("k", None))


def test_key_keeps_its_remaining_ttl() -> None:
    """A forwarded key keeps its remaining TTL or is deleted if none remains, and expiry events are
    not forwarded."""
    data = (b"v", 1, 1, 0, NOW_MS + 10_000)
    written = Delivery(write_event(1, "k", data=data), "hooks.kv.write_committed", False)
    assert plan.mirror_effect(written, {}, NOW_MS + 4_000) == Effect(
        "put", ("k", b"v", 6_000, None)
    )
    assert plan.mirror_effect(written, {}, NOW_MS + 10_000) == Effect("delete", ("k", None))
    expired = Delivery(write_event(2, "k", data=(1, 1, 7)), "hooks.kv.ttl_expired", False)
    assert plan.mirror_effect(expired, {}, NOW_MS) is None


def test_closed_position_rejects_forwarding() -> None:
    """A position key that the target closed on takeover raises `Closed`, and others round-trip."""
    with pytest.raises(Closed, match=r"takes no more.*forwarded/east/h"):
        ForwardPosition.of("tremula/forwarded/east/h", _entry("k", b"closed\n", 4))
    copying = ForwardPosition(7, "shop/a b", 3)
    assert ForwardPosition.of("k", _entry("k", copying.text.encode(), 3)) == copying


def user_event(headers: dict[str, str], cause: str | None = None) -> Delivery:
    """Return the delivery of a user event that has a schema version."""
    data = (b"1", "text/plain", headers, "2")
    event = write_event(5, "k", topic="orders.created", data=data, causation_id=cause)
    return Delivery(event, "orders.created", False)


def sent(delivery: Delivery) -> tuple[dict[str, str], dict[str, str | None], ForwardedEvent]:
    """Return the headers, options and item with which the event is sent to cluster `west`."""
    item = plan.publish_item(delivery, "east", "west", None)
    assert item.effect is not None
    headers, options = item.effect.arguments[4:6]
    assert isinstance(headers, dict)
    assert isinstance(options, dict)
    return headers, options, item


def test_an_event_keeps_its_first_origin() -> None:
    """An event keeps its origin as message id, so copies from two routes are deduplicated."""
    forwarded_headers = {ORIGIN: "north-3", PATH: "north"}
    headers, options, _ = sent(user_event(forwarded_headers, PATH))
    assert headers == {ORIGIN: "north-3", PATH: "north east"}
    assert options == {"message_id": "north-3", "schema_version": "2"}


def test_copied_headers_do_not_make_an_event_a_duplicate() -> None:
    """An event with headers copied from a forwarded event gets its own origin, so it is not dropped
    as a duplicate."""
    headers, options, _ = sent(user_event({ORIGIN: "north-3", PATH: "north"}))
    assert (headers[ORIGIN], options["message_id"]) == ("east-5", "east-5")


def test_an_event_cannot_claim_an_origin_in_this_cluster() -> None:
    """An origin that names this cluster is replaced, or the target would drop the real event with
    that id as a duplicate."""
    _, options, _ = sent(user_event({ORIGIN: "east-6", PATH: "north"}, PATH))
    assert options["message_id"] == "east-5"


def test_a_replayed_event_is_published_again() -> None:
    """A replayed event has no message id, so the target does not drop it as a duplicate."""
    _, options, _ = sent(user_event({})._replace(fact=9))
    assert "message_id" not in options


def test_request_is_forwarded_as_an_ordinary_event() -> None:
    """A forwarded request loses its reply deadline, because no caller waits on the target."""
    assert REPLY_UNTIL not in sent(user_event({REPLY_UNTIL: "1"}))[0]


def test_event_with_full_headers_is_forwarded_without_looping() -> None:
    """An event with no space for more headers carries its path in the causation id, which still
    prevents loops."""
    full = {f"h{number}": "" for number in range(HEADERS_MAX)}
    headers, _, item = sent(user_event(full))
    assert headers == full
    (step,) = plan.plan_steps([item])
    again = user_event(full, step.cause)
    assert plan.publish_item(again, "west", "east", None).effect is None
    assert plan.publish_item(again, "west", "south", None).path == "east west"


def test_oversized_value_is_omitted_from_the_event() -> None:
    """A value whose JSON form exceeds the payload limit is omitted, so it cannot block later
    events."""
    value = b"\xff" * PAYLOAD_BYTES_MAX
    written = Delivery(
        write_event(1, "k", data=(value, 1, 1, 0, None)), "hooks.kv.write_committed", False
    )
    item = plan.publish_item(written, "east", "west", "east.>")
    assert item.effect is not None
    body = item.effect.arguments[2]
    assert isinstance(body, bytes)
    found = json.loads(body)
    assert (found["value"], found["value_capture"]) == (None, "none")
    assert found["value_size_bytes"] == PAYLOAD_BYTES_MAX


def test_nothing_returns_to_a_restored_origin() -> None:
    """The path names the target by the id that it had before its restore."""
    delivery = user_event({plan.PATH: "old-west"}, plan.PATH)
    west = ClusterId.of("west", [("old-west", 10, 20)])
    assert plan.publish_item(delivery, "east", west, None).effect is None
    assert plan.publish_item(delivery, "east", "west", None).effect is not None


def test_a_step_ends_between_log_entries() -> None:
    """Only an entry that exceeds a whole step is divided."""
    effect = Effect("put", ("k", b""))
    indexes = [1, 1, 2, 2, 3, 3, 3, 3]
    items = [
        ForwardedEvent(revision, effect, log_index=index)
        for revision, index in enumerate(indexes, 1)
    ]
    steps = plan.plan_steps(items, items_max=3)
    assert [step.done for step in steps] == [2, 4, 7, 8]
    assert [step.done for step in steps if step.is_partial] == [7]
