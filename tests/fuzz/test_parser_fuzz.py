"""Fuzz the parsers of durations, sizes, times, schedules, crontabs, templates and patterns.

Each one returns a usable value or raises ValueError. For a longer run, set TREMULA_FUZZ_EXAMPLES.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import msgpack
import pytest
import tomli
from cronsim import CronSim
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cluster.cli.console import quantities
from cluster.cli.console.times import parse_time
from hooks.configuration.terms import parse_rate
from hooks.crontabs.crontab import read_crontab
from hooks.crontabs.crontab_handlers import handlers_text, is_handler_of
from hooks.schedules import timing
from hooks.schedules.firing import next_times
from hooks.webhooks import templating
from tests.hooks.workbench import write_event
from tremula.events import topics
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.api.exceptions import Refused
from tremula.values import exact_json
from tremula.values.arguments import is_count
from tremula.values.units import format_duration, parse_duration, parse_seconds

EXAMPLES = int(os.environ.get("TREMULA_FUZZ_EXAMPLES", "100"))
NOW_MS = 1_798_000_000_000
ODD = [
    "",
    " ",
    "\t",
    "\n",
    "\x00",
    "\x85",
    "\u2028",
    "٣",
    "²",
    "é",
    "9" * 20,
    "9" * 5_000,
    "-",
    ".",
]
ZONES = ["UTC", "Europe/Riga", "Africa/Cairo", "Australia/Lord_Howe", "Pacific/Apia"]


def fuzz(*strategies: st.SearchStrategy[Any]) -> Callable[[Any], Any]:
    """Run a test on `EXAMPLES` examples."""
    return lambda test: settings(max_examples=EXAMPLES)(given(*strategies)(test))


def joined(*tokens: str, size: int = 8) -> st.SearchStrategy[str]:
    """Generate strings of a grammar's tokens, half of them mixed with odd characters."""
    own = st.sampled_from(tokens)
    mixed = st.one_of(own, own, st.sampled_from(ODD), st.text(max_size=2))
    return (st.lists(own, max_size=size) | st.lists(mixed, max_size=size)).map("".join)


def _field(*terms: str) -> st.SearchStrategy[str]:
    return st.lists(st.sampled_from(terms), min_size=1, max_size=2).map(",".join)


QUANTITIES = joined(
    "1", "0", "9" * 18, ".5", "s", "ms", "d", "KiB", "TB", "e400", "inf", "/", size=4
)
TIMES = joined("2027-01-15", "0001-01-01", "9999-12-31", "T", "23:59", ":60", "Z", "-23:59", size=4)
CRONS = st.tuples(
    _field("*", "0", "30", "*/7", "58-59"),
    _field("*", "0", "2", "23", "*/5"),
    _field("*", "1", "29", "31", "L", "LW", "*/31"),
    _field("*", "2", "4", "OCT"),
    _field("*", "0", "5L", "MON#5", "*/7"),
).map(" ".join)
WHENS = st.one_of(
    CRONS, QUANTITIES, TIMES, joined("* ", "1", "/", ",", "#", "L", "@daily", size=14)
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 2**64) | st.floats() | st.binary() | WHENS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(), inner, max_size=1),
    max_leaves=3,
)


@fuzz(QUANTITIES | TIMES)
@example("inf")
@example("9" * 15 + "d")
@example("9" * 15 + "TB")
def test_a_quantity_fits_the_protocol_or_is_refused(text: str) -> None:
    """No parsed number overflows later."""
    with suppress(ValueError):
        assert is_count(parse_duration(text))
    with suppress(ValueError):
        assert is_count(quantities.parse_size(text))
    with suppress(ValueError):
        assert is_count(int(parse_seconds(text) * 1000))
    with suppress(ValueError):
        rate = parse_rate(text)
        assert parse_rate(str(rate)) == rate
    for is_end in (False, True):
        assert is_count(parse_time(text, NOW_MS, is_end=is_end) or 0)


@fuzz(st.integers(1, INTEGER_MAX))
def test_a_shown_quantity_parses_back(number: int) -> None:
    """A displayed quantity parses back to the same value."""
    assert parse_duration(format_duration(number)) == number
    assert quantities.parse_size(str(quantities.show_size(number))) == number


@pytest.mark.slow
@fuzz(
    st.fixed_dictionaries(
        {"when": WHENS},
        optional={
            "zone": st.sampled_from(ZONES) | joined("Europe", "/", "Riga", "..", "a/" * 300),
            "jitter_ms": st.integers(0, INTEGER_MAX),
            "excluded": st.lists(st.dates().map(str), max_size=2),
        },
    )
    | st.dictionaries(st.sampled_from(["when", *timing.Timing.__slots__]), VALUES, max_size=3),
    st.just(NOW_MS) | st.integers(0, 2**48),
)
@example({"when": "@daily", "zone": "a/" * 3_000 + "b"}, NOW_MS)
@example({"when": "* * * * *", "zone": "Pacific/Apia"}, 0)
def test_a_timing_can_be_stored_and_fired(fields: dict[str, Any], after_ms: int) -> None:
    """A parsed timing survives serialization, and its slots strictly increase."""
    try:
        parsed = timing.parse(fields)
    except ValueError:
        return
    definition = msgpack.unpackb(msgpack.packb({"timing": parsed.to_wire()}))
    assert timing.from_stored(definition) == timing.parse(definition["timing"]) == parsed
    assert all(is_count(time or 0) for time in next_times("name", parsed, after_ms))
    slots = [after_ms, *timing.upcoming(parsed, after_ms, 3)]
    assert slots == sorted(set(slots))


@pytest.mark.slow
@fuzz(CRONS, st.sampled_from(ZONES), st.integers(10**9, 2 * 10**9))
def test_a_cached_expression_iterates_like_a_new_one(cron: str, zone: str, after_s: int) -> None:
    """The cache sets attributes of cronsim's iterator, so compare it with the plain library."""
    try:
        parsed = timing.parse({"cron": cron, "zone": zone})
    except ValueError:
        return
    start = datetime.fromtimestamp(after_s, UTC if zone == "UTC" else ZoneInfo(zone))
    later = (int(found.timestamp()) for found in CronSim(cron, start))
    expected = next(found for found in later if found > after_s)
    assert timing.next_slot(parsed, after_s * 1000) == expected * 1000


@pytest.mark.slow
@fuzz(
    st.lists(
        st.tuples(
            st.sampled_from(["@daily ", "A=", "SHELL=", "CRON_TZ=", "RANDOM_DELAY=", ""]) | CRONS,
            joined(" ", "x", "%", "\\", "'''", '"', "root ", "sh ", "-u ", "hooks", "&&", "END"),
        ).map("".join),
        max_size=4,
    ).map("\n".join)
)
@example("RANDOM_DELAY=²\n@daily hooks")
def test_a_crontab_becomes_handlers_that_hold_its_commands(text: str) -> None:
    """Every command passes through the handlers file unchanged."""
    try:
        entries = read_crontab(text).entries
    except ValueError as error:
        assert "--users" in str(error)  # noqa: PT017
        return
    tables = tomli.loads(handlers_text(entries, 1000)).get("hooks", {}).get("handlers", [])
    for entry, table in zip(entries, tables, strict=True):
        command = [table["command"]] if table.get("shell") else table["command"]
        assert is_handler_of(entry, {"command": command})
        assert (topics.validate_topic(entry.job), topics.is_reserved(entry.job)) == (None, False)


PLACEHOLDERS = joined(
    "{", "}", "{data}", "{json.a:1}", "{text:0}", "{event.key}", "json", ":9", ".a"
)
TEMPLATES = st.recursive(
    PLACEHOLDERS | st.none() | st.integers(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(PLACEHOLDERS, inner, max_size=2),
    max_leaves=4,
)


@pytest.mark.slow
@fuzz(
    TEMPLATES.map(json.dumps) | joined("[", "]", '"', "{", "}", ":", "[" * 900, "1"),
    st.binary(max_size=8) | TEMPLATES.map(lambda value: json.dumps({"a": value}).encode()),
)
@example("[" * 1_500 + "]" * 1_500, b"")
@example("[" * 600 + "]" * 600, b"")
@example("[" * templating.TEMPLATE_DEPTH_MAX + "]" * templating.TEMPLATE_DEPTH_MAX, b"")
def test_an_accepted_template_can_be_filled(text: str, value: bytes) -> None:
    """A filled template is valid JSON for any event."""
    try:
        template = templating.read(text)
    except ValueError:
        return
    given = dict.fromkeys(("id", "url", "token"), "x")
    json.loads(
        exact_json.dumps(templating.fill(template, to_delivery(write_event(value=value)), given))
    )


def test_a_template_cannot_multiply_a_payload_without_bound() -> None:
    """Filling stops at the largest body, and does not build the 900 MB."""
    template = templating.read(json.dumps(["{data}"] * 900))
    with pytest.raises(Refused, match="more than 8388608 bytes"):
        templating.fill(template, to_delivery(write_event(value=b"x" * 10**6)), {})


SEGMENTS = st.lists(st.sampled_from(["a", "b", "*", ">", "é+"]), min_size=1, max_size=4)
PATTERNS = SEGMENTS.map(".".join) | joined("a", ".", "*", ">", "\ud800", "a." * 20)


@pytest.mark.slow
@fuzz(PATTERNS, PATTERNS, PATTERNS)
def test_matching_covering_and_overlap_agree(wide: str, narrow: str, topic: str) -> None:
    """A topic is a pattern that matches only itself."""
    problems = topics.validate_pattern(wide), topics.validate_pattern(narrow)
    if topics.validate_topic(topic) or any(problems):
        return
    matches = topics.Pattern(wide).matches(topic)
    assert matches == topics.pattern_covers(wide, topic) == topics.patterns_overlap(wide, topic)
    if topics.Pattern(narrow).matches(topic):
        assert topics.patterns_overlap(wide, narrow) or not matches
        assert matches or not topics.pattern_covers(wide, narrow)


@fuzz(st.text("abc", max_size=9), st.lists(st.text("abc", max_size=9), max_size=5))
def test_a_suggestion_is_the_nearest_name(name: str, names: list[str]) -> None:
    """The optimizations that bound the cost of a suggestion do not change the result."""
    distances = sorted((topics._edit_distance(name, each), each) for each in names)
    near = [each for distance, each in distances if distance <= max(len(name), len(each)) // 3]
    assert topics.closest(name, names) == next(iter(near), None)


@pytest.mark.parametrize(
    ("parse", "limit"),
    [
        (parse_duration, 64),
        (lambda text: timing.parse({"when": text}), 512),
        (lambda text: timing.parse({"cron": text}), 512),
        (lambda text: timing.parse({"when": [text]}), 512),
        (lambda text: timing.parse({"when": "1s", "zone": text}), 64),
        (templating.read, 65_536),
        (topics.Pattern, 4_111),
    ],
    ids=["duration", "when", "cron", "list", "zone", "template", "pattern"],
)
def test_the_length_is_checked_before_parsing(parse: Callable[[str], object], limit: int) -> None:
    """The message states the limit and does not repeat the input."""
    with pytest.raises(ValueError, match=f"^.{{0,40}} {limit} (characters|bytes).{{0,20}}$"):
        parse("1s" * 2_000_000)
