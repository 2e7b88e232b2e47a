"""The trio client, on which the blocking and the asyncio client are built.

Applications import from `tremula`. Unlike there, `open_client`, `Client` and `Lease` are the trio
forms here; prefer their names `open_trio_client`, `TrioClient` and `TrioLease`.
"""

from tremula.client.client import Client, open_client, open_trio_client
from tremula.client.connector import Endpoint
from tremula.client.consumer import Consumer
from tremula.client.delivery import Delivery
from tremula.client.event_store import EventFilter
from tremula.client.group import Group
from tremula.client.hooks import Handled, Hooks
from tremula.client.leases.lease import Lease
from tremula.client.leases.requests import Leases
from tremula.client.options import ClientOptions
from tremula.client.results import DelayedEvent, Entry, Event, EventPage, Page
from tremula.client.schedules import Schedules
from tremula.client.subscription import Start, Subscription
from tremula.client.tokens import Tokens
from tremula.client.vetoes import Vetoes
from tremula.client.webhooks import Webhooks

TrioClient = Client
TrioLease = Lease

__all__ = [
    "Client",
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
    "Lease",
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
    "open_client",
    "open_trio_client",
]
