"""Effects: what their constructors accept, and that the state machine accepts the results."""

from typing import Any

import pytest

from cluster.core.machine.registry import OPERATIONS
from hooks.limits import HookLimits
from tremula import HookContext, effects
from tremula.effects import Effect
from tremula.runtime.calls.attempt import call_sync
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded

LIMITS = HookLimits(effects_per_event_max=2, effects_bytes_max=1000)


def test_effects_are_operations_with_positional_arguments() -> None:
    """Each effect is an operation's name and its arguments as the state machine takes them."""
    assert effects.put("k", "é", ttl="5ms").to_wire() == ["put", ["k", "é".encode(), 5, None]]
    assert effects.delete("k", expected_revision=3).to_wire() == ["delete", ["k", 3]]
    assert effects.publish("t.x", b"p", key="k", headers={"a": "b"}).to_wire() == [
        "publish",
        ["t.x", "k", b"p", None, {"a": "b"}],
    ]
    assert effects.publish(
        "t.x", b"p", message_id="m", expected_last_revision=3, schema_version="2"
    ).to_wire() == [
        "publish",
        [
            "t.x", None, b"p", None, None,
            {"message_id": "m", "expected_last_revision": 3, "schema_version": "2"},
        ],
    ]  # fmt: skip
    assert effects.publish_later("t.x", b"p", delay="5ms").to_wire() == [
        "publish_later",
        ["t.x", None, b"p", None, None, None, 5],
    ]
    transaction = effects.txn(
        [effects.compare("k", "value", "=", "v")], [effects.put("k", b"w")], [effects.delete("l")]
    )
    assert transaction.to_wire() == [
        "txn",
        [
            [["k", "value", "=", b"v"]],
            [["put", "k", b"w", None, None]],
            [["delete", "l", None]],
        ],
    ]


@pytest.mark.parametrize(
    "made",
    [
        effects.put("k", b""),
        effects.delete("k"),
        effects.publish("t.x", b""),
        effects.publish("t.x", b"", message_id="m"),
        effects.publish_later("t.x", b"", delay="5ms"),
        effects.txn([], []),
    ],
)
def test_every_effect_is_an_operation_that_may_be_nested(made: Effect) -> None:
    """The state machine has each operation, lets it nest, and takes that many arguments."""
    operation = OPERATIONS[made.name]
    assert operation.nestable
    assert operation.arguments_min <= len(made.arguments) <= operation.arguments_max


@pytest.mark.parametrize(
    ("name", "arguments", "options", "error"),
    [
        ("put", (5, b""), {}, TypeError),
        ("put", ("k", object()), {}, TypeError),
        ("put", ("\ud800", b""), {}, ValueError),
        ("put", ("k", b""), {"ttl": "0s"}, ValueError),
        ("put", ("k", b""), {"expected_revision": 1 << 63}, ValueError),
        ("publish", ("t", b""), {"headers": {"a": 1}}, TypeError),
        ("publish", ("t", b""), {"message_id": 5}, TypeError),
        ("publish", ("t", b""), {"expected_last_revision": -1}, ValueError),
        ("publish_later", ("t", b""), {"delay": 1.5}, ValueError),
        ("compare", ("k", "version", "=", 1.5), {}, TypeError),
    ],
)
def test_invalid_argument_raises_in_the_handler(
    name: str, arguments: tuple[Any, ...], options: dict[str, Any], error: type[Exception]
) -> None:
    """An invalid argument raises where the effect is created, instead of being rejected later."""
    with pytest.raises(error):
        getattr(effects, name)(*arguments, **options)


def outcome_of(returned: object) -> Outcome:
    context = HookContext(
        deliveries=(),
        handler="h",
        attempt=1,
        fencing_token=1,
        cluster_id="c",
        log=WorkerLog(1, None),
    )
    outcome = call_sync(lambda _: returned, context)
    assert isinstance(outcome, Outcome)
    return within_limits(outcome, LIMITS)


@pytest.mark.parametrize(
    "returned",
    [17, "put", {"put": 1}, [None], [effects.put("k", b"")] * 3, [effects.put("k", bytes(2000))]],
)
def test_invalid_return_value_is_rejected(returned: object) -> None:
    """A handler's return value is rejected if it is not made of effects or exceeds the limits."""
    assert isinstance(outcome_of(returned), Failed)


def test_none_one_effect_and_lists_are_accepted() -> None:
    """`None` and `[]` mean no effects, and a single effect needs no list."""
    assert outcome_of(None) == outcome_of([]) == Succeeded()
    single = effects.put("k", b"")
    assert outcome_of([single]) == outcome_of(single) == Succeeded((single,))


def test_transaction_accepts_only_effects() -> None:
    """An effect unpacks into name and arguments, but such a sequence is no effect."""
    compares = [effects.compare("k", "exists", "=", False)]
    transaction = effects.txn(compares, [effects.get("k"), effects.delete("l")])
    assert transaction.to_wire() == ["txn", [compares, [["get", "k"], ["delete", "l", None]], []]]
    name, arguments = effects.delete("l")
    assert (name, arguments) == ("delete", ["l", None])
    with pytest.raises(TypeError, match="expected a list of effects"):
        effects.txn(compares, [[name, *arguments]])


def test_single_effect_is_equivalent_to_a_list_of_one() -> None:
    """Batches and transactions accept a single effect in place of a list, as handler results do."""
    single = effects.put("k", b"v")
    assert effects.items(single) == effects.items([single]) == [["put", "k", b"v", None, None]]
    assert effects.txn([], single) == effects.txn([], [single])
