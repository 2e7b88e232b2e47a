"""The Python client of a cluster."""

from cluster.client.client import Client, open_client
from cluster.client.connector import Endpoint
from cluster.client.consumer import Consumer
from cluster.client.delivery import Delivery
from cluster.client.event_store import EventFilter
from cluster.client.group import Group
from cluster.client.hooks import Handled, Hooks
from cluster.client.leases.lease import Lease
from cluster.client.leases.requests import Leases
from cluster.client.options import ClientOptions
from cluster.client.results import DelayedEvent, Entry, Event, EventPage, Page
from cluster.client.schedules import Schedules
from cluster.client.subscription import Start, Subscription
from cluster.client.tokens import Tokens
from cluster.client.vetoes import Vetoes
from cluster.client.webhooks import Webhooks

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
    "Vetoes",
    "Webhooks",
    "open_client",
]
