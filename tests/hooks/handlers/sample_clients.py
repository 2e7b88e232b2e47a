"""Fake clients for test handlers. Each client is a string that describes its origin."""

from typing import Any

import trio

from tremula.runtime.api.context import Origin


class SampleClients:
    """A stand-in for the clients of a node; see `tremula.runtime.api.context.Clients`."""

    def __init__(self, greeting: str) -> None:
        self._greeting = greeting

    def of_async(self, origin: Origin) -> str:
        return self._describe("async", origin)

    def of_sync(self, origin: Origin) -> str:
        return self._describe("sync", origin)

    def _describe(self, kind: str, origin: Origin) -> str:
        cause = f"{origin.correlation_id} {origin.causation_id} {origin.hops}"
        return f"{self._greeting} {kind} {origin.handler} {cause}"


def open_clients(nursery: trio.Nursery, arguments: dict[str, Any]) -> SampleClients:
    """Create the clients. This is the function that a `ClientFactory` names."""
    return SampleClients(arguments["greeting"])
