"""Keys mirrored between two sites, as `forwarded` decides it: with handlers that die anywhere, and
with rules taken away, of which each must be missed."""

from __future__ import annotations

import json
from random import Random
from typing import Any, NamedTuple

import pytest

from cluster.forwarding import plan
from cluster.forwarding.plan import ORIGIN, PATH, Closed, Item, Place
from cluster.limits import HEADERS_MAX, PAYLOAD_BYTES_MAX
from cluster.protocol import REPLY_UNTIL
from hooks.delivery import Delivery
from hooks.effects import Effect
from pubsub.events import Event
from tests.hooks.workbench import write_event

NOW_MS = 1_700_000_000_000
SEEDS = 50
WRITES = 60


class Row(NamedTuple):
    """A key of a site."""

    key: str
    value: bytes
    mod_revision: int
    expires_ms: int | None = None


class Site:
    """A cluster as far as it matters here: keys, a log, and the place of its own handler."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.keys: dict[str, Row] = {}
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
            end_ms = NOW_MS + ttl_ms if isinstance(ttl_ms, int) else None
            self.keys[key] = Row(key, value, revision, end_ms)
            data: tuple[Any, ...] = (value, revision, 1, 0, end_ms)
            if key.endswith("secret"):  # a rule of capture
                data = (None, revision, 1, 0, end_ms, "none", len(value), None)
            self.log.append(write_event(revision, key, causation_id=cause, data=data))


def forward(here: Site, there: Site, random: Random) -> None:
    """One attempt, which may die after any of its steps, and then is made again."""
    name = f"{plan.POSITION_PREFIX}{here.name}/h"
    events = here.log[here.handled : here.handled + random.randint(1, 8)]
    place = Place.of(name, there.keys.get(name))
    new = plan.fresh([Delivery(each, each.topic, False) for each in events], place)
    items = []
    for each in new:
        path = plan.path_of_change(each)
        if there.name in path or not plan.is_mirrored(each, "shop/"):
            continue
        read = {str(each.event.key): here.keys.get(str(each.event.key))}
        effect = plan.change(each, read, NOW_MS)
        items.append(Item(each.revision, effect, " ".join([*path, here.name])))
    for step in plan.steps(items):
        if random.random() < 0.2:
            return
        placed = Effect("put", (name, Place(step.done).text.encode()))
        there.do([*step.effects, placed], f"{PATH} {step.path}")
    if random.random() < 0.8:
        here.handled += len(events)


def wrong(seed: int) -> str | None:
    """What two sites that mirror each other have wrong in the end."""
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
        {key: row[1::2] for key, row in site.keys.items() if key.startswith("shop/")}
        for site in (east, west)
    ]
    if mirrored[0] != mirrored[1]:
        return "the sites differ"
    for here, there in ((east, west), (west, east)):
        mine = [each for each in there.log if str(each.key).startswith(f"shop/{here.name}/")]
        if len(mine) > writes[here.name]:
            return "something is there twice"
    return None


def test_sites_are_alike_and_nothing_is_done_twice() -> None:
    """Whatever the seed draws."""
    assert [found for seed in range(SEEDS) if (found := wrong(seed))] == []


@pytest.mark.parametrize(
    ("rule", "broken"),
    [
        ("fresh", lambda deliveries, place: list(deliveries)),  # doubles after a crash
        ("path_of_change", lambda delivery: []),  # what came from there goes back
        ("is_told", lambda delivery: True),  # a value that is not in the log
        ("steps", lambda items: []),
    ],
)
def test_a_rule_that_is_missing_is_missed(
    rule: str, broken: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Planted bugs: some seed of a few must find each."""
    monkeypatch.setattr(plan, rule, broken)

    def breaks(seed: int) -> bool:
        try:
            return wrong(seed) is not None
        except AssertionError:
            return True

    assert any(breaks(seed) for seed in range(SEEDS))


def test_an_old_change_that_comes_again_brings_what_is_there_now() -> None:
    """A replay would otherwise write an old value over a newer one."""
    again = Delivery(write_event(3, "k", b"old"), "hooks.kv.write_committed", False, fact=9)
    assert not plan.has_new_state(again)
    now = plan.change(again, {"k": Row("k", b"new", 7)}, NOW_MS)
    assert now == Effect("put", ("k", b"new", None, None))
    assert plan.change(again, {"k": None}, NOW_MS) == Effect("delete", ("k", None))


def test_a_key_keeps_what_is_left_of_its_time() -> None:
    """And is deleted when nothing is left; its expiry itself is nothing to tell."""
    data = (b"v", 1, 1, 0, NOW_MS + 10_000)
    written = Delivery(write_event(1, "k", data=data), "hooks.kv.write_committed", False)
    assert plan.change(written, {}, NOW_MS + 4_000) == Effect("put", ("k", b"v", 6_000, None))
    assert plan.change(written, {}, NOW_MS + 10_000) == Effect("delete", ("k", None))
    ended = Delivery(write_event(2, "k", data=(1, 1, 7)), "hooks.kv.ttl_expired", False)
    assert plan.change(ended, {}, NOW_MS) is None


def test_a_place_that_was_closed_takes_no_more() -> None:
    """The site that took over says so in the key where the place was."""
    with pytest.raises(Closed, match=r"takes no more.*forwarded/east/h"):
        Place.of("tremula/forwarded/east/h", Row("k", b"closed\n", 4))
    copying = Place(7, "shop/a b", 3)
    assert Place.of("k", Row("k", copying.text.encode(), 3)) == copying


def user_event(headers: dict[str, str], cause: str | None = None) -> Delivery:
    """An event of a user, with a schema version."""
    data = (b"1", "text/plain", headers, "2")
    event = write_event(5, "k", topic="orders.created", data=data, causation_id=cause)
    return Delivery(event, "orders.created", False)


def sent(delivery: Delivery) -> tuple[dict[str, str], dict[str, str | None], Item]:
    """The headers and options with which it reaches the cluster `west`."""
    item = plan.published(delivery, "east", "west", None)
    assert item.effect is not None
    headers, options = item.effect.arguments[4:6]
    assert isinstance(headers, dict)
    assert isinstance(options, dict)
    return headers, options, item


def test_an_event_keeps_its_first_origin() -> None:
    """It is the message id, so that what comes by two ways is there once."""
    came = {ORIGIN: "north-3", PATH: "north"}
    headers, options, _ = sent(user_event(came, PATH))
    assert headers == {ORIGIN: "north-3", PATH: "north east"}
    assert options == {"message_id": "north-3", "schema_version": "2"}


def test_copied_headers_make_no_copy_of_an_event() -> None:
    """A handler may make several events of one and give each its headers: all arrive."""
    headers, options, _ = sent(user_event({ORIGIN: "north-3", PATH: "north"}))
    assert (headers[ORIGIN], options["message_id"]) == ("east-5", "east-5")


def test_an_event_cannot_claim_an_origin_in_this_cluster() -> None:
    """The target would drop the real event with that id as a duplicate."""
    _, options, _ = sent(user_event({ORIGIN: "east-6", PATH: "north"}, PATH))
    assert options["message_id"] == "east-5"


def test_a_replayed_event_is_published_again() -> None:
    """It has no message id, by which it would be one that is there."""
    _, options, _ = sent(user_event({})._replace(fact=9))
    assert "message_id" not in options


def test_a_request_is_an_ordinary_event_elsewhere() -> None:
    """Nobody waits there for a reply."""
    assert REPLY_UNTIL not in sent(user_event({REPLY_UNTIL: "1"}))[0]


def test_an_event_with_all_headers_goes_on_and_not_in_circles() -> None:
    """The way that it came by stands elsewhere then, and is found there."""
    full = {f"h{number}": "" for number in range(HEADERS_MAX)}
    headers, _, item = sent(user_event(full))
    assert headers == full
    (step,) = plan.steps([item])
    again = user_event(full, step.cause)
    assert plan.published(again, "west", "east", None).effect is None
    assert plan.published(again, "west", "south", None).path == "east west"


def test_a_value_too_large_for_an_event_is_left_out() -> None:
    """As JSON it may be larger than any payload, which would hold up all that follows."""
    value = b"\xff" * PAYLOAD_BYTES_MAX
    written = Delivery(
        write_event(1, "k", data=(value, 1, 1, 0, None)), "hooks.kv.write_committed", False
    )
    item = plan.published(written, "east", "west", "east.>")
    assert item.effect is not None
    body = item.effect.arguments[2]
    assert isinstance(body, bytes)
    found = json.loads(body)
    assert (found["value"], found["value_capture"]) == (None, "none")
    assert found["value_size_bytes"] == PAYLOAD_BYTES_MAX
