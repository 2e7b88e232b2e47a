"""The handler type that forwards events and keys to another cluster. It runs in the handler host.

`plan` decides what to send and how to split it into transactions. Each handler's position is stored
in a key of the target cluster, in the same transaction as the events and changes. Nothing is
therefore applied twice, however long after a lost response it is retried.

A handler with the setting `keys` is a *mirror*: it first copies all keys below that prefix, and
then forwards their changes. Any other handler publishes its events in the target. If the target was
restored from a backup, the handler rewinds to the position in that backup.

Each attempt calls `Forwarder.run`, which reads the position from the target, checks for a restore,
and sends the deliveries after that position. In a position, `done` is the last forwarded revision
of this cluster, and `copied` is the last key of an unfinished copy. `revision` is that of the
position's own key in the target, or 0 before the first write.
"""

import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from ssl import SSLContext
from typing import Any, Final, NamedTuple, cast

import trio

from cluster.core.metrics.counters import RateLimitedCounters
from cluster.core.net.network import TcpNetwork
from cluster.features.forwarding import plan
from cluster.features.forwarding.conflicts import ConflictDetector
from cluster.features.forwarding.plan import (
    POSITION_PREFIX,
    ForwardedEvent,
    ForwardPosition,
    TargetTransaction,
)
from cluster.features.forwarding.target import TargetCluster, retry_target_errors
from hooks.configuration.definition import group_name
from tremula.client import ClientOptions, TrioClient
from tremula.client.api.client import make_client
from tremula.client.connection.connector import parse_endpoints
from tremula.errors import Compacted, Rejected, TremulaError
from tremula.events.addressing import ADDRESSED
from tremula.events.ancestry import ancestors_of, origin_of
from tremula.net.identity import CertificateError
from tremula.net.reloading import ReloadingContext
from tremula.net.tls import client_context
from tremula.protocol import LOCAL, prefix_range
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import TRIGGER_TOPIC, Delivery, to_delivery
from tremula.runtime.api.exceptions import TryAgain
from tremula.runtime.calls.async_contexts import AsyncHookContext
from tremula.values.encoding import decode_secret

ClientOf = Callable[[Mapping[str, Any]], Awaitable[TrioClient]]
_TARGET: Final = (
    "target_cluster", "target_token_file", "target_ca", "target_certificate", "target_key",
)  # fmt: skip
_ROUTE_TTL_MS: Final = 24 * 3_600_000  # a route counts for this long after its last use
PAGE_KEYS: Final = 256  # keys per copied page; a node may allow far fewer operations than our limit


def open_forwards(nursery: trio.Nursery, arguments: Mapping[str, Any]) -> Forwarder:
    """Create the forwarder. The handler host calls this factory."""
    return Forwarder(TargetClients(nursery).get, lambda: int(time.time() * 1000))


class Forwarder:
    """Runs the attempts of all forwarding handlers."""

    def __init__(
        self, client_of: ClientOf, wall_ms: Callable[[], int], page_keys: int = PAGE_KEYS
    ) -> None:
        """Use `client_of` to get the client for the target in a handler's settings."""
        self._client_of = client_of
        self._wall_ms = wall_ms
        self._page_keys = page_keys
        self._relayed: dict[str, RateLimitedCounters[str]] = {}  # earlier clusters, by handler
        self._conflicts: dict[str, ConflictDetector] = {}  # by handler

    async def run(self, context: HookContext, settings: Mapping[str, Any]) -> None:
        """Send the attempt's deliveries that the target does not have yet."""
        context = cast(AsyncHookContext, context)
        client = await self._client_of(settings)
        name = _position_key(context.cluster_id, context.handler)
        with retry_target_errors():
            position = ForwardPosition.of(name, await client.get(name))
            if not position.revision:
                position = await _inherited_position(client, context)
        target = TargetCluster(client, name, position, context.log)
        if (target_id := client.cluster_id) is None:
            raise ConnectionError("the connection to the other cluster broke")
        prefix: str | None = settings["keys"]
        # A mirror without a position copies all keys anyway.
        copies_all = prefix is not None and not position.revision
        # A position that was written under an earlier id of the target has come from a backup.
        if origin_of(target_id, position.revision) != target_id and not copies_all:
            await _follow_restore(context, target)
        await self._report_second_routes(context, client, target_id)
        if prefix is not None:
            batch = plan.unforwarded(context.deliveries, position)
            batch = await _with_rest_of_entry(context, batch)
            await _mirror(context, batch, prefix, target, target_id, self._wall_ms, self._page_keys)
            if not copies_all:  # The copy has replaced these deliveries.
                self._report_conflicts(context, batch, prefix, target_id)
            return
        await target.apply_items(
            plan.publish_item(each, context.cluster_id, target_id, settings["target_topic"])
            for each in plan.unforwarded(context.deliveries, target.position)
        )

    def _report_conflicts(
        self, context: AsyncHookContext, batch: list[Delivery], prefix: str, target_id: str
    ) -> None:
        detector = self._conflicts.setdefault(context.handler, ConflictDetector())
        changes = [each for each in batch if plan.is_mirrored(each, prefix)]
        for key in detector.record(changes, target_id, self._wall_ms()):
            context.log.warning(
                "both clusters changed a key concurrently, and may now differ: write it again",
                conflicting_key=key,
            )

    async def _report_second_routes(
        self, context: AsyncHookContext, client: TrioClient, target_id: str
    ) -> None:
        """Warn once a minute about relaying for a cluster that has another route to the target.

        Each relay leaves a key beside the positions of that cluster, where the others find it.
        """
        relayed = self._relayed.setdefault(context.handler, RateLimitedCounters())
        for cluster_id in plan.relayed_clusters(context.deliveries, target_id):
            relayed.record(cluster_id)
        for source, _ in relayed.due(trio.current_time()):
            # Forwarding must not depend on this: the token may cover only our own positions.
            with suppress(TremulaError):
                routes = f"{POSITION_PREFIX}{source}/"
                own = f"{routes}via/{context.cluster_id}"
                await client.put(own, b"", ttl=f"{_ROUTE_TTL_MS}ms")
                found = await client.range(*prefix_range(routes), limit=2)
                others = [entry.key for entry in found.entries if entry.key != own]
                if others:
                    context.log.warning(
                        "relayed changes may reach the other cluster twice, because their source"
                        " has another route to it: give each change one route",
                        other_route=others[0],
                    )


async def _follow_restore(context: AsyncHookContext, target: TargetCluster) -> None:
    """Return to the position that the target was restored with, to send what it has lost.

    Writing the position again records that this is done, so it must follow the seek.
    """
    position = target.position
    if position.done + 1 >= context.deliveries[0].revision:
        return
    # After an operator has replayed the lost events, a seek would send them twice.
    can_rewind = position.revision > 0 and not any(each.replayed for each in context.deliveries)
    with trio.CancelScope(shield=True):  # the seek cancels this attempt
        is_rewound = can_rewind and await _rewind(context, position.done + 1)
        if not is_rewound:
            context.log.warning(
                "the other cluster was restored, and has lost anything forwarded since its backup:"
                " replay that, unless you already have",
                from_revision=position.done + 1,
            )
        await target.commit_step(TargetTransaction([], "", position.done), position)
    if is_rewound:
        raise TryAgain("the other cluster was restored: earlier events come first")


async def _rewind(context: AsyncHookContext, revision: int) -> bool:
    """Move the handler back to a revision. Return False if that is refused, as after retention."""
    try:
        await context.client.group(group_name(context.handler)).seek(revision)
    except (Compacted, Rejected) as error:
        context.log.error("cannot return to the other cluster's position", reason=str(error))
        return False
    context.log.warning("the other cluster was restored: forwarding again", from_revision=revision)
    return True


def _position_key(cluster_id: str, handler: str) -> str:
    return f"{POSITION_PREFIX}{cluster_id}/{handler}"


async def _inherited_position(client: TrioClient, context: AsyncHookContext) -> ForwardPosition:
    """Start a restored cluster after the restored events that its ancestors have forwarded.

    Raises Closed if the target has closed itself to them.
    """
    for ancestor in reversed(ancestors_of(context.cluster_id)):
        name = _position_key(ancestor.cluster_id, context.handler)
        position = ForwardPosition.of(name, await client.get(name))
        if position.revision:
            return ForwardPosition(min(position.done, ancestor.last_revision))
    return ForwardPosition()


class _OpenClient(NamedTuple):
    """An open client and the credentials that it was created with."""

    client: TrioClient
    tls: SSLContext | None
    credentials: tuple[object, ...]
    nursery: trio.Nursery


class TargetClients:
    """Keeps one client per target, and replaces it when its token or certificates change.

    A renewed certificate thus takes effect without a restart, and no client keeps retrying with an
    old token. Unusable TLS files leave the previous ones in use.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._lock = trio.Lock()
        self._open: dict[tuple[object, ...], _OpenClient] = {}

    async def get(self, settings: Mapping[str, Any]) -> TrioClient:
        """Return the target's client. Raise TryAgain if a credential file is missing or invalid."""
        target = tuple(settings[name] for name in _TARGET)
        async with self._lock:
            known = self._open.get(target)
            try:
                tls = known.tls if known else None
                if tls is None and target[2] is not None:
                    tls = client_context(*target[2:])
                credentials = _credentials(settings, tls)
                if known is not None and known.credentials == credentials:
                    return known.client
            except (OSError, ValueError, CertificateError) as error:
                raise TryAgain(str(error)) from error
            nursery: trio.Nursery = await self._nursery.start(_cancellable_nursery)
            client = make_client(
                nursery,
                parse_endpoints(settings["target_cluster"]),
                network=TcpNetwork(nursery),
                tls=tls,
                options=ClientOptions(token=credentials[0]),
            )
            self._open[target] = _OpenClient(client, tls, credentials, nursery)
            if known is not None:
                known.nursery.cancel_scope.cancel()  # its requests in flight will be retried
            return client


def _credentials(settings: Mapping[str, Any], tls: SSLContext | None) -> tuple[Any, ...]:
    """Return the token, and the newest usable version of the TLS files."""
    file = settings["target_token_file"]
    token = None if file is None else decode_secret(Path(file).read_bytes()).strip()
    return token, tls.current() if isinstance(tls, ReloadingContext) else None


async def _cancellable_nursery(*, task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """Provide a nursery that can be cancelled on its own."""
    async with trio.open_nursery() as nursery:
        task_status.started(nursery)
        await trio.sleep_forever()


async def _with_rest_of_entry(context: AsyncHookContext, batch: list[Delivery]) -> list[Delivery]:
    """Extend a batch to the end of its last log entry, so that no transaction is divided.

    A later attempt gets the added changes again, and skips them because of the stored position.
    """
    if not batch or batch[-1].replayed or batch[-1].triggered:
        return batch
    last = batch[-1].event
    deliveries = list(batch)
    revision = last.revision + 1
    limit = 1  # usually the entry has ended
    while True:
        try:
            page = await context.client.read_events(revision, limit=limit, level=LOCAL)
        except Compacted as error:  # retention has removed events of other topics
            context.log.warning("a transaction may be mirrored in parts", reason=str(error))
            return deliveries
        for event in page.events:
            # No transaction contains a trigger or a replay, and the position must not pass one.
            if event.log_index != last.log_index or event.topic in (TRIGGER_TOPIC, *ADDRESSED):
                return deliveries
            if event.topic in plan.KEY_TOPICS:
                deliveries.append(to_delivery(event))
        if not page.events:
            return deliveries
        revision = page.events[-1].revision + 1
        limit = PAGE_KEYS


async def _mirror(
    context: AsyncHookContext,
    batch: list[Delivery],
    prefix: str,
    target: TargetCluster,
    target_id: str,
    wall_ms: Callable[[], int],
    page_keys: int,
) -> None:
    """Forward key changes. Copy all keys on the first run, and at each manual trigger."""
    if target.position.revision == 0 or target.position.copied is not None:
        await _copy(context, prefix, target, wall_ms, page_keys)
    items: list[ForwardedEvent] = []
    for each in plan.unforwarded(batch, target.position):
        if each.triggered:
            await target.apply_items(items)
            items = []
            # The position passes the trigger, so that a retry resumes this copy, whereas another
            # trigger starts at the first key again.
            await target.commit_step(
                TargetTransaction([], "", each.revision), ForwardPosition(each.revision, "")
            )
            await _copy(context, prefix, target, wall_ms, page_keys)
            continue
        path = plan.path_of_change(each)
        if plan.has_passed(path, target_id) or not plan.is_mirrored(each, prefix):
            continue
        key = str(each.event.key)
        read = {} if plan.has_new_state(each) else {key: await context.client.get(key)}
        effect = plan.mirror_effect(each, read, wall_ms())
        item = ForwardedEvent(
            each.revision,
            effect,
            path=" ".join([*path, context.cluster_id]),
            traceparent=each.event.traceparent,
            log_index=None if each.replayed else each.event.log_index,
        )
        items.append(item)
    await target.apply_items(items)


async def _copy(
    context: AsyncHookContext,
    prefix: str,
    target: TargetCluster,
    wall_ms: Callable[[], int],
    page_keys: int,
) -> None:
    """Copy the keys that are missing or different in the target, page by page.

    Resume where an earlier attempt stopped. Keys that change during the copy produce events after
    the stored position, so they are forwarded afterwards.
    """
    done, copied, more = target.position.done, target.position.copied or "", True
    while more:
        page = await context.client.range(prefix=prefix, after=copied or None, limit=page_keys)
        if target.position.revision == 0:
            done = page.revision
        more, target_entries, last = page.more, {}, copied
        if page.entries:
            last = page.entries[-1].key
            with retry_target_errors():
                found = await target.client.range(page.entries[0].key, f"{last}\0", limit=page_keys)
            target_entries = {each.key: each for each in found.entries}
        writes = plan.missing_effects(page.entries, target_entries, wall_ms())
        *steps, final = plan.plan_steps(
            ForwardedEvent(done, effect, context.cluster_id) for effect in writes
        ) or [TargetTransaction([], "", done)]
        for step in steps:
            await target.commit_step(step, ForwardPosition(done, copied))
        copied = last
        await target.commit_step(final, ForwardPosition(done, copied if more else None))
