"""Store a sample webhook in a state machine, and publish events for it."""

from typing import Any

from hooks.limits import DEFAULT_LIMITS
from hooks.webhooks.stored_handlers import build_handler
from tests.harness.entries import Driver

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
CONTENTS = {"secret_file": [[SECRET, None]]}
URL = "https://shop.example/hook"
GROUP = "hook.ep_shop"


def arguments(
    webhook: str = "ep_shop", version: int = 1, *, contents: Any = CONTENTS, **keys: Any
) -> list[Any]:
    """Build the arguments that a node proposes for a webhook request."""
    table = {"url": URL, "pattern": "orders.>", **keys}
    handler, problems = build_handler(webhook, version, table, contents, DEFAULT_LIMITS)
    assert handler is not None, problems
    return [webhook, "a", handler.policy(), table, contents]


def add(driver: Driver, *, is_verified: bool | None = None, **keys: Any) -> Any:
    return driver.do("webhook.add", *arguments(**keys), is_verified, actor="ann")


def publish(driver: Driver, topic: str) -> int:
    return int(driver.do("publish", topic, None, b""))
