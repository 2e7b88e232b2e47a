"""A user who creates a webhook through the API, manages it while nodes fail, and checks it.

Each *step* is one action, such as rotating the secret or resending an event. The owner records each
definition that it requests in the webhook's model (webhook_model.py), against which
webhook_checks.py checks the HTTP requests.

A request with an unknown outcome (`Outcome.INFO`) may still take effect later. The owner then skips
the checks that it could disturb, or continues with a new webhook whose name has an `x` appended.
"""

import math
from base64 import b64encode
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final, Protocol

import trio

from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.workloads.clients import LoopingClient, RequestResult
from simulation.node.workloads.health import Health, wait_until
from simulation.node.workloads.webhooks import webhook_checks as checks
from simulation.node.workloads.webhooks.webhook_model import (
    FILTER,
    GATEWAY,
    REDELIVERY_TOPICS,
    TEMPLATE,
    Secret,
    Version,
    Webhook,
    public_key,
)
from simulation.node.workloads.webhooks.webhook_receiver import (
    MachineSender,
    Receiver,
    ReceiverNetwork,
)
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import (
    DisabledData,
    Event,
    FailedData,
    RedriveData,
    RegisteredData,
    ReplayData,
)
from tremula.values.units import as_duration

Step = Callable[["TrioClient"], Awaitable[None]]
PATTERNS: Final = ("shop.*.*", "shop.order.>", "shop.*.created", "shop.order.*")
FORMS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"batch_max": 3, "batch_wait": "100ms"},
    {"batch_max": 3, "batch_wait": "100ms", "gateway_url": GATEWAY},
    {"batch_max": 3, "form": "cloudevents"},
    {"form": "cloudevents", "gateway_url": GATEWAY},
    {"form": "cloudevents-binary"},
    {"body": TEMPLATE},
)
RETRIES: Final = {
    # Not sorted, so that an off-by-one index makes some pause too short.
    "backoff": ["40ms", "200ms", "90ms"],
    "timeout": "500ms",
    "breaker_open": "500ms",
}
DAY_MS: Final = 86_400_000
PAUSED: Final = "paused by its owner"
DELIVERED_S: Final = 15.0
"""A healthy cluster has delivered everything within this time, after dead members have expired."""


class SharedState(Protocol):
    """The part of the workload that its owners share."""

    health: Health
    network: ReceiverNetwork
    senders: dict[str, MachineSender]
    secrets: list[str]
    responses: list[str]

    @property
    def is_published(self) -> bool:
        """Whether the last event has been published."""


class Owner(LoopingClient[SharedState]):
    """Runs every step once, in random order, and then waits until everything is delivered.

    At most one change of the definition has an unknown outcome at a time, so the log shows which
    definition each version has.
    """

    receiver: Receiver

    def __init__(
        self, world: Environment, number: int, random: Random, workload: SharedState
    ) -> None:
        super().__init__(world, number, random, workload)
        self.enables: list[list[float]] = []  # the revisions before and after each request
        self._name = f"ep_{number}"
        self._is_certain = True  # no enable, resend or recover may still take effect
        self._resent: list[tuple[int, int]] = []  # an event, and the revision before the request
        self._restart: tuple[int, int] | None = None  # a start, and the revision of the enable
        changes: list[Step] = [self._rotate, self._rotate, self._update, self._move, self._test]
        changes += [self._resend, self._recover, self._pause, self._pause]
        self.steps: list[Step] = [self._create, *random.sample(changes, len(changes))]
        if random.random() < 0.5:
            at = random.randint(2, 5)
            self.steps[at:at] = [self._delete, self._create]
        self.steps += [self._create_again, self._resend, self._recover]

    @property
    def webhook(self) -> Webhook:
        """The current webhook, updated with everything committed so far."""
        self.receiver.webhook.follow(self.world.archive.events)
        return self.receiver.webhook

    @property
    def _revision(self) -> int:
        return len(self.world.archive.events)

    async def operate(self, client: TrioClient) -> None:
        if self.steps:
            await self.steps[0](client)
            del self.steps[0]
            webhook = self.webhook
            is_current = webhook.name == self._name and webhook.state.version is not None
            if is_current and not webhook.state.is_enabled:
                await self._enable(client)
            await trio.sleep(self.random.random() * (0.1 if self.world.faults.is_over else 0.6))
        elif self.workload.is_published:
            await self._finish(client)
            self.stopping = True

    async def call(self, what: str, request: Awaitable[Any]) -> RequestResult:
        response = await super().call(f"{what} {self._name}", request)
        if response.is_ok and what not in ("create", "rotate"):
            self.workload.responses.append(repr(response.result))
        if response.error in ("malformed", "definition_conflict"):
            raise Violation(f"{what} {self._name} was refused: {response.error}")
        if response.error == "unknown_webhook" and what != "delete":
            raise Violation(f"{what}: a node does not know {self._name}, which exists")
        return response

    # --- the definition ---

    async def _create(self, client: TrioClient) -> None:
        while not await self._try_to_create(client):
            self._name += "x"  # the request may still take effect

    async def _try_to_create(self, client: TrioClient) -> bool:
        """Request a webhook with random settings, and return whether it was created."""
        random, host = self.random, f"receiver-{len(self.workload.network.receivers)}.example"
        settings = {**RETRIES, **random.choice(FORMS), **self._draw_credentials()}
        settings |= random.choice(({"partitions": 2}, {"partitions": 4}, {"order_by": "handler"}))
        settings |= random.choice(({}, {}, {}, {"on_failure": "skip"}, {"on_failure": "block"}))
        settings |= random.choice(({}, {"final_statuses": ["4xx", 501]}))
        settings |= random.choice(({}, {"filter": FILTER}))
        if "body" in settings:
            settings.setdefault("token", self._draw_secret("token_"))
        url, pattern = f"https://{host}/0", random.choice(PATTERNS)
        prefix, verify = random.choice(("whsec_", "whsec_", "whsk_")), random.random() < 0.5
        secret = self._draw_secret(prefix) if verify or random.random() < 0.3 else None
        version = Version({**settings, "url": url, "pattern": pattern}, [Secret(secret)], verify)
        webhook = Webhook(self._name, host, [version], self._revision)
        self.receiver = self.workload.network.add(webhook)
        self._prefix, self._is_certain, self._resent, self._restart = prefix, True, [], None
        scheme = "v1" if prefix == "whsec_" else "v2a"
        request = client.webhooks.create(
            url, pattern, settings, name=self._name, secret=secret, signature=scheme, verify=verify
        )
        response = await self.call("create", request)
        if response.error == "webhook_exists":
            raise Violation(f"the name {self._name} is free, and create refused it")
        if response.is_ok:
            self._learn_secret(version, response.result)
            self._check_verification(response.result)
        elif response.outcome is Outcome.INFO:
            await self._wait_for(lambda: self.webhook.state.version is not None)
        return self.webhook.state.version is not None

    async def _create_again(self, client: TrioClient) -> None:
        request = client.webhooks.create("https://other.example/", "shop.>", name=self._name)
        if (await self.call("create", request)).is_ok:
            raise Violation(f"create replaced {self._name}, which existed")

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait until a request with an unknown outcome takes effect, or most likely never will."""
        health, until_s = self.workload.health, trio.current_time() + 0.5
        await wait_until(
            lambda: condition() or (health.has_lasted(0) and trio.current_time() > until_s)
        )

    def _draw_credentials(self) -> dict[str, Any]:
        token = self._draw_secret("token_")
        return self.random.choice(
            [
                {"token": token},
                {"token": token, "headers": {"X-Api-Key": "key {token}"}},
                {"basic_auth": f"shop:{token}"},
            ]
        )

    def _draw_secret(self, prefix: str) -> str:
        secret = prefix + b64encode(self.random.randbytes(32)).decode()
        self.workload.secrets.append(secret)
        return secret

    def _learn_secret(self, version: Version, result: dict[str, Any]) -> None:
        secret, chosen = result["secret"], version.secrets[0].text
        is_pair = secret.startswith("whsk_")
        public = f"whpk_{b64encode(public_key(secret)).decode()}" if is_pair else None
        if chosen not in (None, secret) or not secret.startswith(self._prefix):
            raise Violation(f"{self._name} has another kind of secret than its owner asked for")
        if result["public_key"] != public:
            raise Violation(f"the public key of {self._name} does not belong to its secret")
        version.secrets[0] = Secret(secret)
        self.workload.secrets.append(secret)

    def _check_verification(self, result: dict[str, Any]) -> None:
        version = self.webhook.versions[-1]
        has_passed = bool(self.receiver.verifications[version.settings["url"]])
        if version.needs_verification and result["is_verified"] and not has_passed:
            raise Violation(f"{self._name} is verified, and its receiver gave no valid proof")
        if (
            result["is_verified"]
            and not result["enabled"]
            and "not shown" in result["disabled_reason"]
        ):
            raise Violation(f"{self._name} is verified and still waits for the verification")

    def _current(self) -> Version | None:
        """Return the active version, or None while the outcome of a change is unknown."""
        webhook = self.webhook
        is_known = webhook.state.version == len(webhook.versions) - 1
        return webhook.versions[-1] if is_known else None

    async def _change(self, what: str, version: Version, request: Awaitable[Any]) -> RequestResult:
        """Add a definition to the model and request it. Remove it again if the request fails."""
        self.webhook.versions.append(version)
        response = await self.call(what, request)
        if response.outcome is Outcome.INFO:
            return response
        if (response.is_ok) != (self._current() is not None):
            raise Violation(
                f"{what} {self._name}: the log contradicts {response.error or 'success'}"
            )
        if response.outcome is Outcome.FAIL:
            self.webhook.versions.pop()
        return response

    async def _rotate(self, client: TrioClient) -> None:
        if (current := self._current()) is None:
            return
        overlap_ms = self.random.choice((0, 700, 1_500, None))
        is_chosen = current.needs_verification or self.random.random() < 0.3
        secret = self._draw_secret(self._prefix) if is_chosen else None
        earlier = [each._replace(earliest_end_ms=0) for each in current.secrets]
        version = replace(current, secrets=[Secret(secret), *earlier])
        began_s = trio.current_time()
        request = client.webhooks.rotate(self._name, overlap=as_duration(overlap_ms), secret=secret)
        response = await self._change("rotate", version, request)
        if not response.is_ok:
            return
        self._learn_secret(version, response.result)
        # The old secrets expire `overlap_ms` after the rotation, by the clock of the node that
        # handled it. That clock may jump, so the model keeps an earliest and a latest end.
        registered = self.webhook.status_events_of("hooks.hook.registered")[-1]
        node = registered.data[RegisteredData.NODE]
        first_ms, last_ms = self.workload.senders[node].wall_range_ms(began_s)
        overlap_ms = DAY_MS if overlap_ms is None else overlap_ms
        version.secrets[1:] = [
            Secret(
                text,
                0 if earliest_ms <= last_ms else min(earliest_ms, first_ms + overlap_ms),
                min(latest_ms, last_ms + overlap_ms),
            )
            for text, earliest_ms, latest_ms in current.secrets
        ]
        if not overlap_ms:
            del version.secrets[1:]

    async def _update(self, client: TrioClient) -> None:
        if (current := self._current()) is None:
            return
        headers = {**current.settings.get("headers", {}), "X-Version": str(self._revision)}
        changes: dict[str, Any] = {"headers": headers, "pattern": self.random.choice(PATTERNS)}
        changes["filter"] = None if current.settings.get("filter") else FILTER
        if "token" in current.settings:
            changes["token"] = self._draw_secret("token_")
        version = replace(current, settings={**current.settings, **changes})
        await self._change("update", version, client.webhooks.update(self._name, changes))

    async def _move(self, client: TrioClient) -> None:
        """Change the URL, possibly while a challenge to the old URL is still in flight."""
        if (current := self._current()) is None:
            return
        async with trio.open_nursery() as nursery:
            if current.needs_verification and self.random.random() < 0.5:
                again = client.webhooks.update(self._name, verify=True)
                nursery.start_soon(self._verify_again, again)
                self.webhook.versions.append(replace(current))
                await self._wait_for(lambda: self._current() is not None)
                if self._current() is None:
                    return
            url = f"https://{self.webhook.host}/{len(self.webhook.versions)}"
            version = replace(current, settings={**current.settings, "url": url})
            response = await self._change(
                "move", version, client.webhooks.update(self._name, url=url)
            )
            if response.is_ok:
                self._check_verification(response.result)

    async def _verify_again(self, request: Awaitable[Any]) -> None:
        await self.call("verify", request)

    async def _delete(self, client: TrioClient) -> None:
        if self._current() is None or not self._is_certain:
            self._name += "x"  # a late request would hit the next webhook of this name
            return
        await trio.sleep(0.5)
        response = await self.call("delete", client.webhooks.delete(self._name))
        if response.is_ok and not self.webhook.is_deleted:
            raise Violation(f"{self._name} was deleted, and the log does not say so")
        if not response.is_ok:
            self._name += "x"
        await trio.sleep(self.random.choice((0.0, 1.0)))

    # --- enabling, testing and resending ---

    async def _enable(self, client: TrioClient, start: int | None = None) -> RequestResult:
        window = [self._revision, math.inf]
        self.enables.append(window)
        response = None
        # First try `hooks.enable`, which sends no challenge and must not bypass the verification.
        if start is None and self.webhook.versions[-1].needs_verification:
            response = await self.call("enable as a handler", client.hooks.enable(self._name))
        if response is None or response.error == "webhook_unverified":
            response = await self.call("enable", client.webhooks.enable(self._name, start))
        if response.outcome is Outcome.INFO:
            self._is_certain = False
        else:
            window[1] = self._revision
        return response

    async def _pause(self, client: TrioClient) -> None:
        """Disable the webhook for a while, then resume where it stopped or at another event."""
        before = self._revision
        response = await self.call("disable", client.webhooks.disable(self._name, PAUSED))
        if not response.is_ok:
            self._is_certain = False
            return
        if all(each.is_enabled for each in self.webhook.states_between(before, math.inf)):
            raise Violation(f"{self._name} was disabled, and the log does not say so")
        await trio.sleep(0.7)
        if self.random.random() < 0.3:
            await self._move(client)
        webhook = self.webhook
        is_certain = self._is_certain and self._current() is not None
        if webhook.on_failure == "dead_letter" or not webhook.events or not is_certain:
            return
        was_disabled = not webhook.state.is_enabled
        start, before = self.random.choice(list(webhook.events)[-8:]), self._revision
        webhook.skipped_below, self._restart = max(webhook.skipped_below, start), None
        if (await self._enable(client, start)).outcome is Outcome.OK and was_disabled:
            self._restart = start, self.webhook.status_events_of("hooks.hook.enabled")[-1].revision

    async def _test(self, client: TrioClient) -> None:
        current, sent = self._current(), len(self.receiver.requests)
        event = {"topic": "shop.order.paid", "payload": {"total": 99, "note": "test"}}
        response = await self.call("test", client.webhooks.test(self._name, event))
        if not response.is_ok or current is None or "status" not in response.result:
            return
        for request in self.receiver.requests[sent:]:
            if request.response is not None and request.response.body == response.result["answer"]:
                is_same = (response.result["status"], response.result["error"] is None) == (
                    request.response.status,
                    request.is_accepted,
                )
                if is_same and checks.is_signed(self.webhook, request, current):
                    return
        raise Violation(f"the test of {self._name} reports what did not happen: {response.result}")

    def _dead_letters(self) -> dict[int, Event]:
        """Return the `failed` events of dead letters that were never sent again, by revision."""
        webhook = self.webhook
        if webhook.on_failure != "dead_letter":
            return {}
        again = {
            event.data[ReplayData.REVISION]
            for event in webhook.status_events_of(*REDELIVERY_TOPICS)
        }
        return {
            event.data[FailedData.REVISION]: event
            for event in webhook.status_events_of("hooks.hook.failed")
            if webhook.events[event.data[FailedData.REVISION]].revision not in again
        }

    async def _resend(self, client: TrioClient) -> None:
        dead_letters, wanted = self._dead_letters(), self.webhook.expected_events()
        revisions = [event.revision for event in wanted.values()]
        dead = [revision for revision in dead_letters if revision in wanted]
        if not revisions or self._current() is None:
            return
        revision = self.random.choice(dead[-1:] + revisions[-4:] + revisions[-1:])
        before, is_certain = self._revision, self._is_certain
        self.webhook.resends.append(revision)
        response = await self.call("resend", client.webhooks.resend(self._name, revision))
        self._is_certain &= response.outcome is not Outcome.INFO
        if response.error in ("unknown_event", "unknown_handler"):
            raise Violation(f"resend {self._name} {revision}: a node does not know it")
        if response.is_ok:
            self._resent.append((revision, before))
            if (
                is_certain
                and revision in dead_letters
                and response.result["from"] != "dead letters"
            ):
                raise Violation(f"resend {self._name} {revision} left the dead letter in place")

    async def _recover(self, client: TrioClient) -> None:
        """Resend the dead letters since a random time, except those that may be superseded."""
        dead_letters, before, is_certain = self._dead_letters(), self._revision, self._is_certain
        since_ms = self.random.choice([0, *(event.wall_ms for event in dead_letters.values())])
        response = await self.call("recover", client.webhooks.recover(self._name, since_ms))
        self._is_certain &= response.outcome is not Outcome.INFO
        if not response.is_ok:
            return
        redriven = [
            each
            for each in self.webhook.status_events_of(REDELIVERY_TOPICS[1])
            if each.revision > before
        ]
        recovered = {event.data[RedriveData.REVISION] for event in redriven}
        in_order = sorted(self.webhook.events.values(), key=lambda each: each.revision)
        newest = {each.key: each.revision for each in in_order}
        for revision, event in dead_letters.items():
            original = self.webhook.events[revision]
            is_last = original.key is None or newest.get(original.key, 0) <= original.revision
            if event.wall_ms >= since_ms and revision not in recovered and is_last:
                raise Violation(f"recover {self._name} left dead letter {revision} in place")
            if event.wall_ms < since_ms and revision in recovered and is_certain:
                raise Violation(f"recover {self._name} sent the older dead letter {revision}")
        if is_certain and response.result != len(redriven):
            raise Violation(f"recover {self._name} reports {response.result} of {len(redriven)}")

    # --- finishing ---

    async def _finish(self, client: TrioClient) -> None:
        """Wait until every event is delivered and in the history."""
        self.receiver.is_flaky = False
        for length in range(len(f"ep_{self.number}"), len(self._name)):
            # an abandoned webhook may be disabled, which would hold back retention forever
            request = partial(client.webhooks.delete, self._name[:length])
            while (await self.call("delete", request())).error not in ("", "unknown_webhook"):
                continue
        began_s = trio.current_time()
        while problem := await self._find_unfinished(client):
            health = self.workload.health
            if health.has_lasted(DELIVERED_S) and trio.current_time() > began_s + DELIVERED_S:
                raise Violation(f"{self._name}: {problem}")
            await trio.sleep(0.4)

    async def _find_unfinished(self, client: TrioClient) -> str | None:
        """Describe what has yet to be delivered or recorded, or return None if nothing has."""
        webhook = self.webhook
        if not webhook.state.is_enabled:
            await self._enable(client)
            return "it cannot be enabled"
        again = [
            (event.data[ReplayData.REVISION], event.revision)
            for event in webhook.status_events_of(*REDELIVERY_TOPICS)
        ]
        for revision, before in self._resent:
            if not any(each == revision and at > before for each, at in again):
                return f"event {revision} was not resent"
        if positions := checks.missing_positions(self.receiver):
            return f"events {positions[:10]} were never delivered"
        if problem := self._find_wrong_restart():
            return problem
        try:
            return await self._find_missing_history(client)
        except TremulaError as error:
            return f"its history cannot be read: {error.code}"

    def _find_wrong_restart(self) -> str | None:
        """After an enable with a start, check that sending has resumed exactly there.

        Raise Violation if an earlier event was sent. Describe the events that are still unsent.
        """
        if self._restart is None:
            return None
        (start, enabled), sent = self._restart, set[int]()
        for request in self.receiver.attempts:
            if request.revision_range[0] >= enabled and request.positions[0] < start:
                raise Violation(f"{self._name}: {request} is before the start {start}")
            if request.revision_range[1] >= enabled:
                sent.update(request.positions)
        unsent = [position for position in self.webhook.expected_events() if position not in sent]
        return f"events {unsent[:10]} were not sent after the start {start}" if unsent else None

    async def _find_missing_history(self, client: TrioClient) -> str | None:
        """Compare the delivery history with the real requests, and describe what it still lacks."""
        before, rows = self._revision, list[dict[str, Any]]()
        while page := await client.webhooks.deliveries(
            self._name, rows[-1]["number"] if rows else None, 40
        ):
            rows += page
            if len(page) > 40 or len(rows) > len(self.receiver.attempts) + 40:
                raise Violation(f"the history of {self._name} ignores the bounds of a page")
        details = await client.webhooks.info(self._name)
        self.workload.responses += [repr(rows), repr(details)]
        webhook = self.webhook
        if positions := checks.check_history(self.receiver, rows, self.world.wall_ms()):
            return f"the history lacks the last attempt at events {positions[:10]}"
        if with_status := [row for row in rows if "status" in row]:
            row = self.random.choice(with_status)
            body = await client.webhooks.answer(self._name, row["number"])
            # An erasure drops the headers and the body of a response that may quote the value.
            may_be_erased = False
            if not body and "erasures" in self.world.options.workloads:
                current = await client.webhooks.deliveries(self._name, row["number"] + 1, 1)
                may_be_erased = not current or "headers" not in current[0]
            if not may_be_erased and not any(
                each.response
                and (each.headers["webhook-id"], each.response.body) == (row["id"], body)
                for each in self.receiver.attempts
            ):
                raise Violation(f"the history of {self._name} has a wrong response body: {body!r}")
        counts = Counter(event.topic for event in webhook.status_events if event.revision <= before)
        dead_letters = counts["hooks.hook.failed"] - counts[REDELIVERY_TOPICS[1]]
        if details["dead_letters"] != (0 if webhook.on_failure == "skip" else dead_letters):
            return f"it shows {details['dead_letters']} dead letters, the log has {dead_letters}"
        return None

    def check_enabling(self, webhook: Webhook) -> None:
        """Check that only a request of the owner ends a pause of the owner."""
        is_paused = False
        for event in webhook.status_events_of("hooks.hook.disabled", "hooks.hook.enabled"):
            if event.topic == "hooks.hook.disabled":
                is_paused = event.data[DisabledData.REASON] == PAUSED
            elif is_paused and not any(a < event.revision <= b for a, b in self.enables):
                raise Violation(f"{webhook.name} was enabled at {event.revision} without a request")
