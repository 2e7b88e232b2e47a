"""Send webhooks through a real handler host."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.handlers import parse_handler
from hooks.configuration.sections import WebhookRules
from hooks.handlers.host import PythonRunner
from hooks.webhooks.loader import webhook_factory
from tests.harness.servers.receiver import LOOPBACK
from tests.hooks.handlers.host_attempts import LIMITS
from tests.hooks.hosts import make_host
from tests.hooks.workbench import ListLog, attempt, write_event
from tremula.runtime.calls.outcomes import Outcome


def webhook(url: str, **keys: object) -> HandlerDefinition:
    """Parse a webhook definition as it would appear in a file."""
    table = {"name": "tell", "type": "webhook", "pattern": "hooks.kv.*", "url": url, **keys}
    found, problems = parse_handler(table)
    assert found is not None, problems
    return found


@asynccontextmanager
async def running(rules: WebhookRules | None = None) -> AsyncIterator[PythonRunner]:
    """Run a handler host that by default may send to loopback."""
    rules = rules or WebhookRules(open_networks=LOOPBACK)
    built_in = {"webhook": webhook_factory(rules)}
    host = make_host((), ListLog(), limits=LIMITS, built_in=built_in)
    async with trio.open_nursery() as nursery:
        with trio.fail_after(60):
            await nursery.start(host.run)
            yield host
        nursery.cancel_scope.cancel()


async def sent(host: PythonRunner, handler: HandlerDefinition, number: int = 1) -> Outcome:
    """Run one delivery attempt for a write to the key "a"."""
    return await host.execute(attempt(handler, write_event(key="a", value=b"1"), number=number))
