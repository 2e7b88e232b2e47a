"""Outgoing webhooks while nodes die, checked against the guarantees in docs/reference/webhooks.md.

A shop publishes events. Owners create and manage webhooks through the API (`webhook_owner.py`). One
more webhook is defined in the nodes' configuration files, and its receiver has repeated long
outages.

The simulated receivers (`webhook_receiver.py`) record each HTTP request, and `webhook_checks.py`
checks those at the end. The cluster is *healthy* once the faults are over and all nodes follow one
leader.
"""

import json
from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from hooks.configuration.definition import HandlerType
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.node.workloads.committed import committed_entries
from simulation.node.workloads.health import Health
from simulation.node.workloads.webhooks import webhook_checks as checks
from simulation.node.workloads.webhooks.webhook_model import (
    TOPICS,
    Secret,
    Version,
    Webhook,
    WebhookState,
)
from simulation.node.workloads.webhooks.webhook_owner import Owner
from simulation.node.workloads.webhooks.webhook_receiver import (
    MachineSender,
    ReceivedRequest,
    ReceiverNetwork,
)
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.effects import publish
from tremula.events.event import Event
from tremula.runtime.loading.registry import Registry

NUMBER_FROM: Final = 1_300  # each client number identifies a simulated host
OWNERS: Final = 2
KEYS: Final = 4
POISONED: Final = 0.15
POISONS: Final = (410, 410, 400, 408, 501)
"""The share `POISONED` of events always gets one of these statuses, until they are resent."""
ALERT: Final = "shop.alert"
FILE_SECRETS: Final = (
    "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
    "whsec_c2Vjb25kIHNlY3JldCBvZiB0aGUgZmlsZQ==",
)
DISABLE_AFTER_S: Final = 1.5
REPORTED_S: Final = 0.25
"""A healthy cluster learns of a success within this time."""
IN_FILE: Final = {
    "url": "https://alerts.example/",
    "pattern": ALERT,
    "order_by": "handler",
    "on_failure": "block",
    "backoff": ["30ms"],
    "breaker_failures": 3,
    "breaker_open": "150ms",
    "disable_after": f"{int(DISABLE_AFTER_S * 1000)}ms",
}
TABLE: Final = """
[[hooks.handlers]]
name = "alerts"
type = "webhook"
start = "earliest"
secret_file = "receiver.secret"
""" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in IN_FILE.items())


class WebhooksWorkload(ClientsWorkload):
    """Runs the clients and the receivers, and checks what they recorded."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, ShopPublisher, [NUMBER_FROM])
        self.health = Health(world)
        self.network = ReceiverNetwork(random)
        self.senders: dict[str, MachineSender] = {}  # by machine
        self.secrets = list(FILE_SECRETS)  # includes tokens
        self.responses: list[str] = []  # responses, which must not contain a secret
        self.owners = self.create(Owner, range(NUMBER_FROM + 2, NUMBER_FROM + 2 + OWNERS))
        self.outage = Outage(world, NUMBER_FROM + 1, self.fork_random(), self)
        self.clients += [*self.owners, self.outage]
        self._known = 0
        self.tasks += [self.health.run]

    @property
    def is_published(self) -> bool:
        """Whether the shop has published its last event."""
        return self.clients[0].stopped

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        machine.handlers += TABLE
        self.outage.write_secrets(machine.name)
        sender = self.senders[machine.name] = MachineSender(self.world, machine, self.network)
        registry.built_in[HandlerType.WEBHOOK] = sender

    def stop(self) -> None:
        """Let the clients stop by themselves, because some guarantees need a healthy cluster."""

    def payload(self, random: Random) -> str:
        """Build the payload of an event. `known` is a revision that all nodes act on by now."""
        members = [self.senders[machine.name] for machine in self.world.members()]
        known = min(
            (each.revision_range[0] for each in members if each.machine.is_alive), default=0
        )
        self._known = max(self._known, known)
        event = {"total": random.randrange(100), "note": '"{token}" \\ é', "known": self._known}
        return json.dumps(
            {**event, "status": random.choice(POISONS) if random.random() < POISONED else None}
        )

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        node = self.world.final_node()
        for receiver in self.network.receivers.values():
            receiver.webhook.follow(events)
            checks.check_requests(receiver, str(node.cluster_id))
            checks.check_disabling(receiver, self.network.receivers.values())
            for owner in self.owners:
                if receiver.webhook.name.startswith(f"ep_{owner.number}"):
                    owner.check_enabling(receiver.webhook)
        checks.check_breaker(self.outage.receiver, self.health.since_s)
        checks.check_long_failure(self.outage.receiver.webhook, committed_entries(self.world))
        logs = (machine.log.getvalue() for machine in self.world.machines.values())
        public = "".join((repr(events), *logs, *self.responses))
        if any(secret in public for secret in self.secrets):
            raise Violation("a secret or a token is in an event, a log line or a listing")


class ShopPublisher(LoopingClient[WebhooksWorkload]):
    """Publishes events until the owners have run all their steps."""

    async def operate(self, client: TrioClient) -> None:
        random, workload = self.random, self.workload
        if not any(owner.steps for owner in workload.owners):
            self.stopping = True
            return
        events = [
            publish(
                random.choice(TOPICS), workload.payload(random), key=f"o{random.randrange(KEYS)}"
            )
            for _ in range(random.randint(1, 2 + round(10 * self.world.options.think_s)))
        ]
        await self.call("publish orders", client.txn([], events))
        await trio.sleep(0.1)


class Outage(LoopingClient[WebhooksWorkload]):
    """Makes the receiver of the file-defined webhook fail until the webhook is disabled.

    The receiver accepts one event in the middle of each outage, which must restart the count. The
    last outage happens in a healthy cluster.
    """

    def __init__(
        self, world: Environment, number: int, random: Random, workload: WebhooksWorkload
    ) -> None:
        super().__init__(world, number, random, workload)
        self._version = Version(IN_FILE, [Secret(FILE_SECRETS[0])])
        webhook = Webhook(
            "alerts", "alerts.example", [self._version], 0, [WebhookState(0, 0, True)]
        )
        self.receiver = workload.network.add(webhook)
        self.receiver.is_flaky, self.receiver.in_file = False, self._version

    def write_secrets(self, machine: str) -> None:
        """Write the current secrets to the file of a machine."""
        lines = (f"{secret.text}\n" for secret in self._version.secrets)
        (self.world.site.folder / machine / "receiver.secret").write_text("".join(lines))

    def _rotate(self) -> None:
        lines = self.random.sample(FILE_SECRETS, self.random.randint(1, 2))
        self._version = self.receiver.in_file = Version(IN_FILE, [Secret(line) for line in lines])
        for machine in self.world.machines:
            self.write_secrets(machine)

    def _is_enabled(self) -> bool:
        self.receiver.webhook.follow(self.world.archive.events)
        return self.receiver.webhook.state.is_enabled

    async def operate(self, client: TrioClient) -> None:
        receiver, health = self.receiver, self.workload.health
        receiver.is_down, first = True, len(receiver.requests)
        alerts = [publish(ALERT, self.workload.payload(self.random), key=key) for key in "abc"]
        if not (await self.call("publish alerts", client.txn([], alerts))).is_ok:
            return
        await self._wait_while_failing(first, 0.6 * DISABLE_AFTER_S)
        self._rotate()
        receiver.successes_left, first = 1, len(receiver.requests)
        await self._wait_while_failing(first, DISABLE_AFTER_S + 1)
        success = next((each for each in receiver.requests[first - 1 :] if each.is_accepted), None)
        is_healthy = success is not None and health.since_s <= success.sent_s
        if success is not None and is_healthy:
            if self._is_enabled():
                raise Violation("alerts is still enabled after its receiver has failed for long")
            disabled = receiver.webhook.status_events_of("hooks.hook.disabled")[-1]
            after_s = self.world.archive.seen_s[disabled.revision - 1] - self._time_s(success)
            if REPORTED_S < after_s < DISABLE_AFTER_S - 0.01:
                raise Violation(f"alerts was disabled {after_s:.2f} s after a success")
        receiver.is_down, receiver.successes_left = False, 0
        while not self._is_enabled() or checks.missing_positions(receiver):
            if not self._is_enabled():
                await self.call("enable alerts", client.hooks.enable("alerts"))
            await trio.sleep(0.1)
        self.stopping = is_healthy

    def _time_s(self, request: ReceivedRequest) -> float:
        return request.ended_s + self.world.observer.true_time.slept_ms / 1000

    async def _wait_while_failing(self, first: int, seconds: float) -> None:
        """Wait until the webhook is disabled, or until one node's attempts have failed this
        long."""
        while self._is_enabled():
            requests = self.receiver.requests[first:]
            token = requests[-1].context.fencing_token if requests else None
            times = [each.sent_s for each in requests if each.context.fencing_token == token]
            if times and times[-1] - times[0] >= seconds:
                return
            await trio.sleep(0.05)
