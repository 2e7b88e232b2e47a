"""Evaluating conditions against events, and the error messages for invalid conditions."""

import pytest

from hooks.conditions.condition import Condition, ConditionFailed, condition, problem
from tests.hooks.conditions.evaluation import evaluate_condition, written
from tests.hooks.workbench import write_event
from tremula.events.event import Event
from tremula.runtime.api.delivery import TRIGGER_HEADER, TRIGGER_TOPIC, Delivery, to_delivery


@pytest.mark.parametrize(
    "text",
    [
        'event.topic == "hooks.kv.write_committed"',
        'event.key == "orders/1" && event.revision == 7 && event.hops == 0',
        'event.actor == null && event.correlation_id == "c" && event.causation_id == 5',
        "event.time_ms > 1600000000000 && !event.triggered && !event.replayed",
        'data.key.startsWith("orders/") && data.is_create && data.value_size_bytes > 10',
        "json.total > 100 && json.total < 120.5",
        'json.items[1].sku == "b" && size(json.items) == 2',
        "json.items.exists(item, item.sku == json.main && item.n > 1)",
        "json.items.exists_one(item, item.n == 2) && json.items.all(item, item.n > 0)",
        '["a/", "orders/"].exists(prefix, data.key.startsWith(prefix))',
        'data.key.matches("^orders/[0-9]+$")',
        r"data.key.matches(r'^orders/\d+$')",
        'has(json.total) && !has(json.nothing) && "main" in json',
        'type(json.total) == int ? json.total == 120 : json.total == "120"',
        'timestamp("2026-01-02T00:00:00Z") > timestamp("2026-01-01T00:00:00Z")',
        '!(data.key in ["orders/2", "orders/3"])',
    ],
)
def test_documented_variables_and_functions_work(text: str) -> None:
    """Conditions on the documented variables and functions hold, and their negations do not."""
    assert evaluate_condition(text, written(correlation_id="c", causation_id=5)) is True
    assert evaluate_condition(f"!({text})", written(correlation_id="c", causation_id=5)) is False


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("data.nothing == 1", 'there is no "nothing"'),
        ("json.items[2].n > 1", "index=2 size=2"),
        ("data.key > 1", "an operator or a function got the wrong types"),
        ("json.total.startsWith('1')", '"startsWith" got the wrong types'),
        ("1 / (json.total - 120) == 1", "divide by zero"),
        ("json.total + 9223372036854775807 > 0", "overflow"),
        ("data.key", "is a string, neither true nor false"),
        ("event.actor", "is null, neither true nor false"),
        ("json.items", "is a list, neither true nor false"),
        ("json.total && true", "is a number, neither true nor false (in: json.total)"),
        ("json.items[0].all(name, true)", "needs a list with a name"),
    ],
)
def test_evaluation_failure_is_reported_as_an_error(text: str, error: str) -> None:
    """A condition that cannot be evaluated gives an error instead of being false or raising."""
    result = problem(text) or evaluate_condition(text)
    assert isinstance(result, str)
    assert error in result


def test_deciding_operand_overrides_an_error() -> None:
    """In either order, `false && error` is false and `true || error` is true."""
    fails = "data.nothing == 1"
    for text in (f"{fails} && false", f"false && {fails}", f"({fails} && false)"):
        assert evaluate_condition(text) is False
    for text in (f"{fails} || true", f"true || {fails}"):
        assert evaluate_condition(text) is True
    for text in (f"{fails} && true", f"true && {fails}", f"{fails} || false"):
        assert 'there is no "nothing"' in str(evaluate_condition(text))


def test_json_is_parsed_only_when_a_clause_needs_it() -> None:
    """A value that is not JSON causes no error if a clause on the key decides the result."""
    other = written(b"\xff not JSON", key="images/1")
    assert evaluate_condition('data.key.startsWith("orders/") && json.total > 1', other) is False
    assert evaluate_condition('data.key.startsWith("images/") || json.total > 1', other) is True
    assert "the value is not text" in str(
        evaluate_condition('has(json.total) || data.key == "x"', other)
    )


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (b"\xff", "the value is not text"),
        (b"", "there is no json"),
        (b"{", "there is no json"),
        (b'{"total": NaN}', "NaN is not JSON"),
        (b'{"total": -Infinity}', "-Infinity is not JSON"),
        (b'{"total": 1' + b"0" * 400 + b"}", "a number that is too large"),
        (b'{"total": 1' + b"0" * 5_000 + b"}", "there is no json"),
        (b'{"total": "\\ud800"}', "a string that is not valid Unicode"),
        (b"[" * 60_000, "too deep"),
        (b'{"total": ' + b"[" * 70 + b"]" * 70 + b"}", "more than 64 deep"),
    ],
)
def test_invalid_json_fails_with_its_reason(value: bytes | str, error: str) -> None:
    """An invalid JSON value gives a specific error, unless another operand decides the result."""
    delivery = written(value if isinstance(value, bytes) else value.encode())
    assert error in str(evaluate_condition("json.total == 1", delivery))
    assert evaluate_condition('json.total == 1 || data.key == "orders/1"', delivery) is True


def test_uncaptured_value_is_null_and_has_no_json() -> None:
    """If a capture rule kept a value out of the log, it is null and reading `json` is an error."""
    data = (None, 7, 1, 0, None, ["none", 12, None])
    delivery = to_delivery(write_event(7, "orders/1", data=data))
    assert evaluate_condition("data.value == null", delivery) is True
    assert "the log does not have the value" in str(evaluate_condition("json.total > 1", delivery))


def test_64_bit_integers_are_exact() -> None:
    """Signed and unsigned 64-bit integers compare exactly, and larger ones compare as floats."""
    delivery = written({"n": 2**63, "m": -(2**63), "d": 1.0, "large": 2**70})
    assert evaluate_condition("json.n > 9223372036854775807", delivery) is True
    assert evaluate_condition("json.n == 9223372036854775808u", delivery) is True
    assert evaluate_condition("json.m == -9223372036854775808", delivery) is True
    assert evaluate_condition("json.d == 1", delivery) is True
    assert evaluate_condition("json.large > 1e21", delivery) is True


def test_published_events_have_json_and_deletions_do_not() -> None:
    """A published payload is available as `json`, whereas reading `json` of a deletion fails."""
    data = (b'{"total": 5}', "application/json", {"shop": "north"})
    event = Event(7, "orders.created", None, data, None, None, None, 0, None, 0, 5, 0, 30)
    assert (
        evaluate_condition('json.total == 5 && data.headers.shop == "north"', to_delivery(event))
        is True
    )
    assert "wrong types" in str(evaluate_condition('event.key.startsWith("a")', to_delivery(event)))
    deleted = to_delivery(write_event(7, topic="hooks.kv.delete_committed", data=(6, 1)))
    assert evaluate_condition("data.existed", deleted) is True
    assert "neither a value nor a payload" in str(evaluate_condition("json.total == 5", deleted))


def _triggered(payload: bytes, topic: str = "hooks.kv.write_committed") -> Delivery:
    data = (payload, "application/json", {TRIGGER_HEADER: topic})
    return to_delivery(write_event(7, "k", topic=TRIGGER_TOPIC, data=data))


def test_triggered_event_uses_the_given_topic_and_payload() -> None:
    """A triggered event has the topic that it imitates, and a malformed payload gives an error."""
    delivery = _triggered(b'{"value": "{\\"total\\": 5}"}')
    text = 'event.triggered && event.topic == "hooks.kv.write_committed" && json.total == 5'
    assert evaluate_condition(text, delivery) is True
    assert evaluate_condition("json.total == 5", _triggered(b'{"value": {"total": 5}}')) is True
    for payload in (b"nonsense", b"[" * 100_000, b"[1]", b"null", b"{}", b'{"value": NaN}'):
        assert isinstance(evaluate_condition("json.total == 5", _triggered(payload)), str)


def test_triggered_user_event_has_json_like_a_published_one() -> None:
    """For a triggered user topic, `json` is the whole given payload, whatever its shape."""
    triggered = _triggered(b'{"total": 5}', "orders.created")
    assert evaluate_condition("json.total == 5 && data.payload_size_bytes == 12", triggered) is True
    nested = _triggered(b'{"payload": "{}"}', "orders.created")
    assert evaluate_condition('json.payload == "{}"', nested) is True
    assert evaluate_condition("json == 5", _triggered(b"5", "orders.created")) is True


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("", "is empty"),
        ("  \n", "is empty"),
        ('evnt.topic == "a"', 'the name "evnt" is unknown; did you mean "event"?'),
        ("key == 'a'", 'the name "key" is unknown; there are event, data, json'),
        ("event.topc == 'a'", 'events have no "topc"; did you mean "topic"?'),
        ('data.key.startWith("a")', 'no function "startWith"; did you mean "startsWith"?'),
        ('startsWith(data.key, "a")', "value.startsWith(...)"),
        ("data.key.int() == 1", "int(value)"),
        ("now() > 1", 'no function "now"'),
        ('data.key = "a"', 'to compare write "=="'),
        ("data.is_create and true", '"and" is written &&'),
        ("data.is_create == True", '"True" is written true'),
        ("data.is_create & true", '"and" is written "&&"'),
        ("data.key == 'a", "an unterminated"),
        ("(data.is_create", 'a "(" is not closed'),
        ("data.is_create)", 'a ")" closes nothing'),
        ("[data.is_create)", 'a ")" closes nothing'),
        ("data.is_create &&", "lacks an operand"),
        ("data.is_create ||", "mismatched input '<EOF>'"),
        ("data.is_create true", "unexpected token after expression (character 16)"),
        ("data.key == #", "unknown character '#'"),
        ('data.key == """a"""', "triple-quoted"),
        ('data.key == b"a"', "bytes literals are not supported"),
        ("data.is_create // why", "comments are not supported"),
        (".data.is_create", 'expected a value before "."'),
        ("data.`is_create`", "unknown character '`'"),
        ("data{a: 1}.a == 1", "object construction is not supported"),
        (
            "json.items.filter(i, i.n > 1).size() > 1",
            '"filter" is not supported; test the elements',
        ),
        ("json.items.map(i, i.n) == [1]", '"map" is not supported'),
        ("json.items.all(i, json.items.all(j, i == j))", '"all" inside "all" is not supported'),
        ("json.items.all(data, data.n > 1)", '"data" is already defined'),
        ("json.items.all(n, i, i.n > 1)", "unknown"),
        ("json.items.all(i.n > 1)", "is written list.all(x, condition on x)"),
        ("json.items[0].tags.exists(t, t == 'a')", "a list with a name"),
        ("data.key.matches(event.topic)", "takes a string literal"),
        ('json.items.exists(i, i.sku.matches("a"))', "is not supported inside"),
        ('data.key.matches("(")', "is not a regular expression: unclosed group"),
        ('data.key.matches("\ud800")', "has a lone surrogate"),
        ("1 + 1", "is a number, neither true nor false"),
        ("1 / 0 == 1", "divide by zero"),
        ("9223372036854775808 > 1", "invalid int literal"),
        ("true && 'yes'", "is a string, neither true nor false"),
    ],
)
def test_invalid_conditions_get_helpful_messages(text: str, wrong: str) -> None:
    """Every mistake that can be found without an event is reported when the condition is parsed."""
    message = problem(text)
    assert message is not None
    assert wrong in message
    with pytest.raises(ValueError, match=r"."):
        Condition(text)


def test_each_clause_reports_its_own_result() -> None:
    """The operands of the outermost `&&` are evaluated separately and reported in order."""
    text = 'data.key.startsWith("orders/") && (json.total > 500 || false) && json.nothing == 1'
    assert Condition(text).clauses(written()) == [
        ('data.key.startsWith("orders/")', True),
        ("(json.total > 500 || false)", False),
        ("json.nothing == 1", 'there is no "nothing"'),
    ]


@pytest.mark.parametrize(
    "text",
    [
        "data.is_create && json.total > 1 || false",
        "data.is_create ? json.total > 1 && true : false",
        '(data.key == "a" && data.is_create)',
        'data.key == "a && b"',
        r'data.key != "\"&& b"',
        r"""data.key != r'\' """,
    ],
)
def test_only_a_top_level_and_splits_clauses(text: str) -> None:
    """A condition is not split inside strings, parentheses, `||` or `? :`."""
    assert len(Condition(text).clauses(written())) == 1


def test_unsupported_registered_condition_is_an_error() -> None:
    """A replicated condition that this release cannot parse gives a failure instead of raising."""
    assert condition("true") is condition("true")
    refused = condition("data.key.ofTheFuture()")
    assert isinstance(refused, ConditionFailed)
    assert "the condition is invalid in this release" in refused.text


def test_error_messages_are_truncated() -> None:
    """Errors are cut to 512 bytes, because they quote input and are stored in dead letters."""
    delivery = written(b'{"a": "' + b"x" * 60_000 + b'"}')
    message = str(
        evaluate_condition('json["' + "y" * 1_000 + '"] == 1 && int(json.a) == 1', delivery)
    )
    assert len(message.encode()) <= 512
    assert message.endswith("...")
