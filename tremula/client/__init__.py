"""The trio client, on which the blocking and the asyncio client are built.

Applications import from `tremula`.

Each part imports only those below it:

    worker_clients.py         the client that a worker's function gets
    blocking.py, asyncio.py   the two other clients
    facades/                  what those share: proxies for the API's objects, and a trio thread
    api/                      all methods, written once as coroutines
    connection/               endpoints, sessions, retries, and the drivers that do their I/O
"""

from tremula.client.api.admin.hooks import Handled, Hooks
from tremula.client.api.admin.schedules import Schedules
from tremula.client.api.admin.tokens import Tokens
from tremula.client.api.admin.vetoes import Vetoes
from tremula.client.api.admin.webhooks import Webhooks
from tremula.client.api.client import TrioClient, open_trio_client
from tremula.client.api.events.event_store import EventFilter
from tremula.client.api.events.subscription import Start, Subscription
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.groups.group import Group
from tremula.client.api.leases.lease import TrioLease
from tremula.client.api.leases.requests import Leases
from tremula.client.api.requesting import Requesting, WorkerSupport
from tremula.client.api.results import DelayedEvent, Entry, Event, EventPage, Page
from tremula.client.connection.connector import Endpoint
from tremula.client.connection.options import ClientOptions


def _load_worker_support() -> WorkerSupport:
    from tremula.client import worker_clients  # it imports trio

    return worker_clients


Requesting._load_worker_support = staticmethod(_load_worker_support)

__all__ = [
    "ClientOptions",
    "Consumer",
    "DelayedEvent",
    "Delivery",
    "Endpoint",
    "Entry",
    "Event",
    "EventFilter",
    "EventPage",
    "Group",
    "Handled",
    "Hooks",
    "Leases",
    "Page",
    "Schedules",
    "Start",
    "Subscription",
    "Tokens",
    "TrioClient",
    "TrioLease",
    "Vetoes",
    "Webhooks",
    "open_trio_client",
]
