"""Requests that manage webhooks and need work on the node before they are proposed.

The node generates secrets, validates definitions and verifies receivers. A secret is returned only
once, to the client that created it.

A stored webhook has a `definition`, with the settings of a handler, and `contents`, with the
secrets and templates that a configured handler would read from files. Each content is a list of
`[text, expiry in ms or nil]`, newest first, because two secrets are valid during a rotation.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import trio

from cluster.core.machine.access.grants import Need, first_missing
from cluster.features.handlers.requests import require_hook_service
from cluster.features.webhooks import owner_settings
from cluster.features.webhooks import queries as webhook_queries
from cluster.features.webhooks.changes import merge_tables
from hooks.conditions import condition
from hooks.configuration.definition import HandlerDefinition, HandlerType, group_name
from hooks.configuration.keys import KEYS
from hooks.configuration.stored_webhook_settings import StoredWebhookSettings, content_keys
from hooks.configuration.tables import respell, written_names
from hooks.control import backtest
from hooks.control.known_handlers import find_handler
from hooks.control.samples import sample_topic
from hooks.control.synthetic_events import synthetic_delivery
from hooks.limits import WEBHOOK_SECRETS_MAX
from hooks.outgoing.address_guard import destination_problem, networks
from hooks.replicated import handler_groups, owners
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from hooks.webhooks import signing, templating
from hooks.webhooks import state as webhook_state
from hooks.webhooks.state import StoredWebhook, Verification
from hooks.webhooks.stored_handlers import build_handler
from pubsub import history
from pubsub.consumer_groups import dead_letters
from pubsub.group_state.group_tables import load_group
from tremula.errors import DefiniteError, Malformed, Rejected, partly_applied_if
from tremula.events.topics import validate_owner
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.values.rejection import Rejection, split_hint

if TYPE_CHECKING:
    from cluster.core.node.node import Node
    from cluster.core.server.authorizer import Authorizer

OVERLAP_MS: Final = 86_400_000
"""By default, how long the old secret still signs after a rotation."""
SECRET: Final = "secret_file"  # its key in the contents
BODY: Final = "body_file"
PREFIXES: Final = {"v1": signing.SHARED, "v2a": signing.PRIVATE}
_OPTIONS: Final = ("name", "signature", "verify", "replace")
_EVENT: Final = ("topic", "key", "payload")  # the fields of a test event
_RECOVERED_MAX: Final = 200  # dead letters per redrive, which is then never `too_costly`
_ID_BITS: Final = 60
_RESOLVE_S: Final = 2.0
"""How long a request waits for DNS, only to warn about a blocked address."""


async def create(
    node: Node, caller: Authorizer, definition: dict[str, Any], options: dict[str, Any] | None
) -> dict[str, Any]:
    """`webhook.create [definition, options]` -> the map of `webhook.show` with the secret."""
    options, principal = _check_options(options), caller.admitted.principal
    name, signature = options.get("name"), options.get("signature", "v1")
    if not isinstance(signature, str) or signature not in PREFIXES:
        raise Malformed(f"signature: one of {', '.join(PREFIXES)}")
    name = f"{node.random.getrandbits(_ID_BITS):015x}" if name is None else str(name)
    name = name.removeprefix(WEBHOOK_PREFIX)
    given, contents = _split_definition({**definition})
    owner = given.get(owners.KEY)
    webhook_id = WEBHOOK_PREFIX + (name if owner is None else owners.qualified(owner, name))
    contents.setdefault(SECRET, [[_generate_secret(node, PREFIXES[signature]), None]])
    is_verified = Verification.PENDING if options.get("verify") else Verification.NOT_REQUIRED
    new = StoredWebhook(
        id=webhook_id,
        version=1,
        definition=given,
        contents=contents,
        is_verified=is_verified,
        created_ms=0,
        actor=None,
    )
    is_by_owner = _check_owner_settings(node, caller, {}, new)
    await _define(node, principal, "webhook.add", new, *([True] if is_by_owner else []))
    if options.get("name") is None:
        _report_duplicate(node, new)
    return {**await _verify_receiver(node, principal, new), **await _reveal_secret(node, contents)}


def _report_duplicate(node: Node, new: StoredWebhook) -> None:
    """Warn about a program that creates the same unnamed webhook at every start."""
    if other := webhook_state.find_identical(node.machine.connection, new):
        node.log.warning(
            "a new webhook duplicates another, so both send each event: name it to create it once",
            webhook=new.id,
            other=other,
        )


async def update(
    node: Node,
    caller: Authorizer,
    webhook: str,
    definition: dict[str, Any],
    options: dict[str, Any] | None,
) -> dict[str, Any]:
    """`webhook.update [id, definition, options]` -> the map of `webhook.show`.

    Keys and fields of tables that the definition omits are unchanged, and nil removes one.
    """
    known, options = _require_webhook(node, webhook), _check_options(options)
    if "secret" in definition:
        raise Malformed("secret: `webhook.rotate` gives another one, and the old one time")
    given, contents = _split_definition({**definition})
    given = merge_tables(known.definition, given, options.get("replace", []))
    merged = _merged(known.definition, given)
    verify = options.get("verify")
    is_verified = known.is_verified
    has_passed = is_verified is Verification.PASSED
    if verify or (verify is None and has_passed and merged["url"] != known.definition["url"]):
        is_verified = Verification.PENDING
    elif verify is False:
        is_verified = Verification.NOT_REQUIRED
    new = known._replace(
        version=known.version + 1,
        definition=merged,
        contents=_merged(known.contents, contents),
        is_verified=is_verified,
    )
    _check_owner_settings(node, caller, known.definition, new)
    principal = caller.admitted.principal
    group = load_group(node.machine.connection, group_name(webhook))
    if group is not None and group.partitions != _handler(node, new).policy()["partitions"]:
        detail = "order_by and partitions hold for the life of a webhook: create another one"
        raise Rejected("definition_conflict", detail)
    await _define(node, principal, "webhook.change", new)
    return await _verify_receiver(node, principal, new)


async def rotate(
    node: Node, principal: str, webhook: str, overlap_ms: int | None, secret: str | None
) -> dict[str, Any]:
    """`webhook.rotate [id, overlap_ms, secret]` -> the map of `webhook.show` with the new
    secret."""
    known, now_ms = _require_webhook(node, webhook), node.wall_ms()
    until_ms = now_ms + (OVERLAP_MS if overlap_ms is None else overlap_ms)
    before = known.contents.get(SECRET, [])
    prefix = signing.PRIVATE if before and before[0][0].startswith(signing.PRIVATE) else None
    new = _checked_secret(secret) if secret else _generate_secret(node, prefix or signing.SHARED)
    ends = [(text, until_ms if until is None else min(until, until_ms)) for text, until in before]
    kept = [[text, until] for text, until in ends if until > now_ms]
    if len(kept) >= WEBHOOK_SECRETS_MAX:
        detail = f"at most {WEBHOOK_SECRETS_MAX} secrets can be active: wait until one expires"
        raise Rejected("limit_exceeded", detail)
    contents = {**known.contents, SECRET: [[new, None], *(each for each in kept if each[0] != new)]}
    changed = known._replace(version=known.version + 1, contents=contents)
    await _define(node, principal, "webhook.rekey", changed)
    return {**_details(node, changed), **await _reveal_secret(node, contents)}


async def enable(node: Node, principal: str, webhook: str, start: object) -> dict[str, Any]:
    """`webhook.enable [id, start]` -> the map of `webhook.show`.

    Verifies the receiver if needed.
    """
    known = _require_webhook(node, webhook)
    steps: list[tuple[str, list[object]]] = []
    if known.is_verified is Verification.PENDING:
        if problem := await _challenge(node, known):
            raise Rejected("webhook_unverified", problem)
        if start is not None:  # verifying enables it, and `hook.enable` would then not seek
            groups = handler_groups.of_handler(node.machine.connection, webhook)
            steps += [("group.seek", [group, start]) for group in groups]
        steps.append(("webhook.verified", [webhook, known.version]))
    steps.append(("hook.enable", [webhook, start]))
    for committed, step in enumerate(steps):
        with partly_applied_if(committed > 0):
            await node.client.submit_as(principal, *step)
    return _details(node, webhook_state.find(node.machine.connection, webhook) or known)


async def test(
    node: Node, principal: str, webhook: str, event: dict[str, Any] | None
) -> dict[str, Any]:
    """`webhook.test [id, event]` -> the request and the response. The event is not logged."""
    service, event = require_hook_service(node), event or {}
    if unknown := [key for key in event if key not in _EVENT]:
        raise Malformed(f"event: there is no {unknown[0]!r}; it has {', '.join(_EVENT)}")
    handler = require_handler(node, webhook)
    topic = event.get("topic") or sample_topic(handler.pattern)
    delivery = synthetic_delivery(service, {"payload": {"test": True}, **event, "topic": topic})
    if isinstance(delivery, Rejection):
        raise Rejected.of(delivery)
    now_ms = node.wall_ms()  # used as the revision, so that no receiver drops it as a duplicate
    made = delivery.event._replace(revision=now_ms, wall_ms=now_ms)
    outcome, took_ms = await _attempt_once(node, handler, delivery._replace(event=made))
    sent, response = outcome.exchange or ({}, None)
    return {
        "webhook": webhook,
        "topic": topic,
        "duration_ms": took_ms,
        "error": outcome.error if isinstance(outcome, Failed) else None,
        **sent,
        "answer": response,
    }


async def resend(node: Node, principal: str, webhook: str, revision: int) -> dict[str, Any]:
    """`webhook.resend [id, revision]` -> whether it is resent from the dead letters or the log."""
    service = require_hook_service(node)
    found = find_handler(service, webhook)
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    group = group_name(webhook)
    letter = dead_letters.show(node.machine.connection, group, revision)
    if not isinstance(letter, Rejection):
        # The caller has chosen this event, which the log would supply even if it is superseded.
        force = True
        await node.client.submit_as(principal, "dlq.redrive", [group, [revision], force])
        return {"webhook": webhook, "revision": revision, "from": "dead letters"}
    events = node.read_events(revision, 1, 1)
    if not events or events[0].revision != revision:
        raise Rejected("unknown_event", f"there is no event {revision}, or it is gone")
    if not found.definition.matches(events[0].topic):
        wanted = found.definition.pattern.text
        raise Malformed(f'event {revision} does not match "{wanted}", the pattern of {webhook}')
    await node.client.submit_as(principal, "replay.start", [group, revision, revision])
    return {"webhook": webhook, "revision": revision, "from": "log"}


async def recover(node: Node, principal: str, webhook: str, since_ms: int) -> dict[str, Any]:
    """`webhook.recover [id, since_ms]` -> how many dead letters since then are redriven."""
    group, after, recovered, superseded = group_name(webhook), 0, 0, 0
    while True:
        page = dead_letters.listing(node.machine.connection, group, after, _RECOVERED_MAX)
        if page is None:
            with partly_applied_if(recovered > 0):
                raise Rejected.of(webhook_state.unknown(node.machine.connection, webhook))
        if not page:
            return {"webhook": webhook, "recovered": recovered, "superseded": superseded}
        after = page[-1]["revision"]
        waiting = [each["revision"] for each in page if each["wall_ms"] >= since_ms]
        while waiting:
            with partly_applied_if(recovered > 0):
                done = await node.client.submit_as(principal, "dlq.redrive", [group, waiting])
            if not done:
                break  # they are superseded, or their events no longer exist
            recovered += len(done)
            again = dict.fromkeys(revision for revision, _ in done)
            waiting = [revision for revision in waiting if revision not in again]
        superseded += dead_letters.count_superseded(node.machine.connection, group, waiting)


# --- helpers ---


def require_handler(node: Node, webhook: str) -> HandlerDefinition:
    """Return the handler of a stored webhook, which the service may not know yet, or of a
    file's."""
    if (known := webhook_state.find(node.machine.connection, webhook)) is not None:
        return _handler(node, known)
    found = find_handler(require_hook_service(node), webhook)
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    if found.local is None or found.definition.type is not HandlerType.WEBHOOK:
        raise Rejected("no_code", f'"{webhook}" is not a webhook that node {node.name} runs')
    return found.definition


def _check_options(options: dict[str, Any] | None) -> dict[str, Any]:
    given = {key: value for key, value in (options or {}).items() if value is not None}
    if unknown := [key for key in given if key not in _OPTIONS]:
        raise Malformed(f"{unknown[0]}: the options are {', '.join(_OPTIONS)}")
    return given


def _check_owner_settings(
    node: Node, caller: Authorizer, old: Mapping[str, Any], new: StoredWebhook
) -> bool:
    """Apply the restrictions for owners to a non-operator. Return whether they applied."""
    grants = caller.admitted.grants
    if grants is None or first_missing(grants, [Need("handlers")]) is None:
        return False
    owner_settings.check_keys(old, new.definition)
    owner_settings.check_limits(old, new.definition, _handler(node, new))
    return True


def _split_definition(given: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split a request's definition into normalized handler keys and secret contents."""
    if given.get(owners.KEY) is not None and (problem := validate_owner(given[owners.KEY])):
        raise Malformed(f"owner: {problem}")
    contents: dict[str, Any] = {}
    for key, file in content_keys().items():
        if key not in given:
            continue
        text = given.pop(key)
        if text is not None and (not isinstance(text, str) or not text.strip()):
            raise Malformed(f"{key}: expected a non-empty string")
        if text is not None and file == SECRET:
            _checked_secret(text)
        if text is not None and file == BODY:
            _check_body(text)
        if text is not None or file != SECRET:
            contents[file] = None if text is None else [[text.strip(), None]]
    names = written_names(KEYS)
    absent = {names.get(key, key): None for key, value in given.items() if value is None}
    table = {key: value for key, value in given.items() if value is not None}
    for key, message in respell(table, KEYS).items():
        raise Malformed(f"{key}: {message}")
    return {**absent, **table}, contents


def _merged(known: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return `known` with the changes applied, where None removes a key."""
    return {key: value for key, value in {**known, **changes}.items() if value is not None}


def _generate_secret(node: Node, prefix: str) -> str:
    return prefix + b64encode(node.random.randbytes(32)).decode()


def _checked_secret(secret: str) -> str:
    if problem := signing.secret_problem(secret.strip()):
        raise Malformed(f"secret: {problem}")
    return secret.strip()


def _check_body(text: str) -> None:
    try:
        templating.read(text)
    except ValueError as error:
        raise Malformed(f"body: {error}") from None


async def _reveal_secret(node: Node, contents: Mapping[str, Any]) -> dict[str, Any]:
    """Return the new secret and its public key, which are shown only this once."""
    secret = contents[SECRET][0][0]
    if not secret.startswith(signing.PRIVATE):
        return {"secret": secret, "public_key": None}
    public = await node.blocking(partial(signing.public_key, secret))
    return {"secret": secret, "public_key": f"whpk_{b64encode(public).decode()}"}


def _require_webhook(node: Node, webhook: str) -> StoredWebhook:
    known = webhook_state.find(node.machine.connection, webhook)
    if known is None:
        raise Rejected.of(webhook_state.unknown(node.machine.connection, webhook))
    return known


def _details(node: Node, webhook: StoredWebhook) -> dict[str, Any]:
    return webhook_queries.webhook_details(node.machine.connection, webhook, node.machine.wall_ms)


def _handler(node: Node, webhook: StoredWebhook) -> HandlerDefinition:
    """Return the webhook's handler. Raises Malformed with all of its problems."""
    definition = _merged(webhook.definition, {})
    handler, problems = build_handler(
        webhook.id, webhook.version, definition, webhook.contents, node.config.limits.hooks
    )
    if handler is None:
        raise Malformed("; ".join(map(str, problems)))
    return handler


async def _define(
    node: Node, principal: str, operation: str, webhook: StoredWebhook, *more: object
) -> None:
    """Validate a webhook, check that all nodes support its settings, and propose `operation`."""
    if problem := webhook_state.id_problem(webhook.id):
        raise Malformed(problem)
    handler = _handler(node, webhook)
    if handler.filter is not None and (problem := condition.problem(handler.filter)):
        known = webhook_state.find(node.machine.connection, webhook.id)
        if known is None or known.definition.get("filter") != handler.filter:
            raise Malformed(f"filter: {problem}")
    definition, contents = _merged(webhook.definition, {}), _merged(webhook.contents, {})
    for key in definition.keys() & {"rate_limit", "rate_limit_per_key"}:
        definition[key] = str(getattr(handler, key))  # one spelling: "5/m" for "5/1m"
    arguments = [webhook.id, node.name, handler.policy(), definition, contents]
    await node.client.submit_as(principal, operation, [*arguments, webhook.is_verified, *more])


async def _verify_receiver(node: Node, principal: str, committed: StoredWebhook) -> dict[str, Any]:
    """Verify the receiver if the webhook requires it. Return the webhook's details, and why it is
    still unverified. The definition is committed, so a failure here must not fail the request."""
    known, problem = webhook_state.find(node.machine.connection, committed.id) or committed, None
    if known.is_verified is Verification.PENDING:
        try:
            if (problem := await _challenge(node, known)) is None:
                await node.client.submit_as(
                    principal, "webhook.verified", [known.id, known.version]
                )
        except DefiniteError as error:
            problem, _ = split_hint(error.message())  # it may name another owner's webhook
        known = webhook_state.find(node.machine.connection, known.id) or known
    warning = await _blocked_reason(node, known.definition)
    return {**_details(node, known), "problem": problem, "warning": warning}


async def _blocked_reason(node: Node, definition: Mapping[str, Any]) -> str | None:
    """Return why this node's address guard will block a webhook, as far as that is known now."""
    rules, url = node.hooks.runtime.config.webhooks, definition["url"]
    if owners.KEY not in definition:
        return await _url_problem(node, url, rules.open_networks)
    return await _url_problem(node, url, rules.owner_networks, owners.BLOCKED) and owners.BLOCKED


async def _url_problem(
    node: Node, url: str, open_networks: Iterable[str], if_unresolved: str | None = None
) -> str | None:
    parts, allowed = urlsplit(url), networks(open_networks)
    host, has_tls = str(parts.hostname), parts.scheme == "https"
    # The name may be registered later, and each delivery reports its own DNS error.
    with trio.move_on_after(_RESOLVE_S), suppress(OSError, ValueError):
        return destination_problem(host, await node.resolve(host), allowed, has_tls=has_tls)
    return if_unresolved if has_tls or allowed else "http is allowed only within open_networks"


async def _challenge(node: Node, webhook: StoredWebhook) -> str | None:
    """Send the receiver a challenge. Return why it failed, or None if it passed."""
    handler = _handler(node, webhook)
    challenge_settings = replace(StoredWebhookSettings.of(handler.settings), is_asking=True)
    delivery = synthetic_delivery(require_hook_service(node), {"topic": "test"})
    assert isinstance(delivery, Delivery), "it is a topic"
    outcome, _ = await _attempt_once(node, replace(handler, settings=challenge_settings), delivery)
    return outcome.error if isinstance(outcome, Failed) else None


async def _attempt_once(
    node: Node, handler: HandlerDefinition, delivery: Delivery
) -> tuple[Any, int]:
    """Run one attempt without recording it. Return the outcome and its duration."""
    service = require_hook_service(node)
    if history.is_paused(node.machine.connection):
        raise Rejected.of(backtest.PAUSED)
    runner = service.runners.get(HandlerType.WEBHOOK)
    if runner is None:
        raise Rejected("no_code", f"node {node.name} runs no webhooks: its file switches hooks off")
    began = trio.current_time()
    outcome: Outcome = await backtest.dry_run_attempt(service, runner, handler, delivery)
    return outcome, int((trio.current_time() - began) * 1000)
