"""The effect `send`: a publish that names a hook's function, so that its payload has a type."""

from collections.abc import Callable
from typing import Any, overload

from tremula.effects import Effect, publish, publish_later
from tremula.events.topics import is_reserved
from tremula.runtime.api.marks import MARK, function_name
from tremula.runtime.calls.hook_results import target_of
from tremula.runtime.calls.payloads import encode_for_hook
from tremula.values.hazards import CURRENT_CONTEXT
from tremula.values.units import Duration


@overload
def send[Payload](
    hook: Callable[[Any, Payload], object],
    payload: Payload,
    *,
    key: str | None = None,
    topic: str | None = None,
    delay: Duration | None = None,
    name: str | None = None,
    headers: dict[str, str] | None = None,
) -> Effect: ...
@overload
def send(
    hook: Callable[[Any], object],
    *,
    key: str | None = None,
    topic: str | None = None,
    delay: Duration | None = None,
    name: str | None = None,
    headers: dict[str, str] | None = None,
) -> Effect: ...
def send(
    hook: Callable[..., object],
    payload: object = None,
    *,
    key: str | None = None,
    topic: str | None = None,
    delay: Duration | None = None,
    name: str | None = None,
    headers: dict[str, str] | None = None,
) -> Effect:
    """Publish to the topic of a hook's function, as in `send(credit, 30, key="bob")`.

    Pass `topic` if the function's pattern has a wildcard. With a `delay`, this is `publish_later`.
    With a `name` too, a hook sets a timer for a function of its own handler. Raises `TypeError` if
    the function would not get the payload as it was sent.
    """
    if isinstance(hook, str):
        raise TypeError("send: expected a function with @hook; for a topic, use publish")
    handler, topic, _ = target_of(hook, topic)
    if is_reserved(topic):
        raise TypeError(f"send: {function_name(hook)} gets only changes of keys or system events")
    if getattr(hook, MARK).options.get("batch_max", 1) != 1:
        raise TypeError(
            f"send: {function_name(hook)} takes a batch, so its parameter is not the type of one"
            " payload: use publish"
        )
    if name is not None:
        _check_timer(hook, handler, delay)
    try:
        body, content_type = encode_for_hook(hook, payload)
    except (TypeError, ValueError) as error:
        raise TypeError(f"send: the payload does not fit {function_name(hook)}: {error}") from None
    if delay is None:
        return publish(topic, body, key=key, content_type=content_type, headers=headers)
    return publish_later(
        topic, body, key=key, content_type=content_type, headers=headers, delay=delay, name=name
    )


def _check_timer(hook: object, handler: str, delay: Duration | None) -> None:
    """A node checks only the topic, which a function of the sender's handler may match too."""
    if delay is None:
        raise TypeError("send: a timer with a name needs a delay")
    context = CURRENT_CONTEXT.get()
    if context is not None and context.handler != handler and context.usage.function is not hook:
        raise TypeError(
            f"send: a timer goes to the handler that sets it, but {function_name(hook)} does not"
            f' belong to "{context.handler}": omit the name, or put both hooks into one HookGroup'
        )
