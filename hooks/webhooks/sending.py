"""The webhook handler, run in the handler host: send an event and interpret the response.

The handler host is the node's child process for Python handlers. `run` builds and signs one
request, records it for the history, and raises `TryAgain` for a retry or `Refused` for a permanent
failure. A webhook with an *owner* belongs to a customer, and has its own list of allowed networks.
"""

import resource
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime
from time import time
from typing import Any, Final, NamedTuple, cast

import trio

from hooks.configuration.webhook_settings import GONE, TOKEN, is_final
from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import Forbidden, NotSent, Response, Sender, Unresolved
from hooks.replicated import owners
from hooks.webhooks import formats, request_record, secret_files, signing
from hooks.webhooks.request_record import HIDDEN, Redactor
from hooks.webhooks.verification import verification_problem
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.exceptions import Refused, TryAgain
from tremula.runtime.calls.async_contexts import AsyncHookContext
from tremula.values.encoding import shorten

_CONTROL_HEADER: Final = "webhook-delivery"
"""The response header with which a receiver aborts one event or disables the webhook."""
_SLOW_DOWN_STATUSES: Final = (429, 502, 503, 504)
"""Statuses that mean that the whole receiver is overloaded."""
RETRY_AFTER_S_MAX: Final = 86_400
_BODY_TIMEOUT_S: Final = 1.0
"""How long to wait for the response body. It is only informative; the status decides."""
_EXCERPT_CHARS: Final = 200
DESCRIPTORS_WANTED: Final = 32_768
"""Open files of the handler host: enough for every webhook to hang at the same time."""
_DESCRIPTORS_RESERVED: Final = 128  # for files and other handlers
_LOOKUPS_MAX: Final = 2_048
"""Threads for DNS queries. With trio's default of 40, a few hung queries would block the rest."""


def open_webhooks(nursery: trio.Nursery, arguments: Mapping[str, Any]) -> WebhookSender:
    """Create the handler host's webhook sender."""
    threads = trio.to_thread.current_default_thread_limiter()
    threads.total_tokens = max(threads.total_tokens, _LOOKUPS_MAX)
    for_owners = _open_sender(nursery, arguments.get("owner_networks", ()), _OwnerSender)
    return WebhookSender(_open_sender(nursery, arguments["open_networks"]), for_owners=for_owners)


def _open_sender(
    nursery: trio.Nursery, allowed: Iterable[str], kind: type[Sender] = Sender
) -> Sender:
    limit = _raise_descriptor_limit()
    descriptors_max = max(limit - _DESCRIPTORS_RESERVED, limit // 2)
    sender = kind(networks(allowed), descriptors_max=descriptors_max)
    nursery.start_soon(sender.close_idle_connections)
    return sender


def _raise_descriptor_limit() -> int:
    """Allow this process more open files, and return how many it may use."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_WANTED)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except OSError, ValueError:  # macOS has a lower limit than it reports
            return soft
    return wanted


class _OwnerSender(Sender):
    """The sender for webhooks with an owner, who must not learn internal names or addresses."""

    async def post(self, *args: Any, **options: Any) -> Response:
        try:
            return await super().post(*args, **options)
        except Forbidden, Unresolved:
            raise Forbidden(owners.BLOCKED) from None


class _Request(NamedTuple):
    url: str
    headers: Mapping[str, str]
    body: bytes
    shown_body: bytes  # for the record of a test delivery: without the token


class WebhookSender:
    """Sends the events of all of a node's webhooks."""

    def __init__(
        self, sender: Sender, wall_s: Callable[[], float] = time, for_owners: Sender | None = None
    ) -> None:
        self._sender = sender
        self._for_owners = for_owners or _OwnerSender()
        self._wall_s = wall_s

    def _sender_for(self, settings: Mapping[str, Any]) -> Sender:
        return self._for_owners if settings.get(owners.KEY) else self._sender

    async def run(self, context: HookContext, settings: Mapping[str, Any]) -> None:
        """Send the events of an attempt. Raises Refused or TryAgain unless they are accepted."""
        if settings.get("is_asking"):  # the attempt only verifies the receiver
            await self._verify(settings)
            return
        try:
            token, login = _token(settings), _login(settings)
            request = _request(context, settings, token, login, self._wall_s())
        except (OSError, ValueError) as error:  # a local file, which an operator can fix
            raise TryAgain(_describe_error(error)) from None
        body = request.body
        if len(body) > settings["body_bytes_max"]:
            raise Refused(
                f"the body has {len(body)} bytes; at most {settings['body_bytes_max']} are sent"
                " (body_bytes_max). With gateway_url a receiver gets the address of an event"
            )
        # with placeholders, not the token
        headers = {**request.headers, **dict(settings["headers"])}
        context.exchange.append(
            request_record.record_request(
                settings["url"], headers, len(body), request.shown_body, context
            )
        )
        sender = self._sender_for(settings)
        try:
            response = await sender.post(request.url, request.headers, body, _BODY_TIMEOUT_S)
        except NotSent as error:  # even if the guard refused: other nodes or a reload may allow it
            raise TryAgain(Redactor(token, login).text(str(error))) from None
        shown = Redactor(token, login).response(response)
        context.exchange.append(request_record.with_response(context.exchange[-1], shown))
        directive = response.headers.get(_CONTROL_HEADER, "").strip().lower()
        is_gone = _disables_as_gone(response, settings)
        if (is_gone or directive == "disable") and not context.dry_run:
            cause = f"{GONE} Gone" if is_gone else f"{_CONTROL_HEADER}: {directive}"
            client = cast(AsyncHookContext, context).client
            await client.hooks.disable(context.handler, f"its receiver answered {cause}")
        if not response.is_success:
            raise _error_for_response(
                shown, settings, self._wall_s(), is_aborted=directive == "abort-message"
            )

    async def _verify(self, settings: Mapping[str, Any]) -> None:
        """Send a verification challenge instead of an event."""
        keys, endpoint_id = (
            secret_files.secrets(settings, self._wall_s()),
            settings.get("endpoint_id", ""),
        )
        token, login = _token(settings), _login(settings)
        url, headers = _target(settings, token, login, secret_files.template(settings))
        sender, wall_s = self._sender_for(settings), self._wall_s
        if problem := await verification_problem(sender, url, keys, endpoint_id, headers, wall_s):
            raise Refused(Redactor(token, login).text(problem.replace(url, settings["url"])))


def _request(
    context: HookContext, settings: Mapping[str, Any], token: str, login: str, now_s: float
) -> _Request:
    deliveries, cluster_id = context.deliveries, context.cluster_id
    template = secret_files.template(settings)
    url, headers = _target(settings, token, login, template)
    if context.traceparent is not None and "traceparent" not in map(str.lower, headers):
        headers["traceparent"] = context.traceparent
    written = formats.format_content(deliveries, cluster_id, settings, template, token)
    signed = signing.headers(
        secret_files.secrets(settings, now_s),
        formats.message_id(deliveries, cluster_id),
        int(now_s),
        written.body,
        settings.get("endpoint_id", ""),
    )
    shown = written
    if context.dry_run and token:  # a template may escape or truncate it
        shown = formats.format_content(deliveries, cluster_id, settings, template, HIDDEN)
    return _Request(url, {**headers, **written.headers, **signed}, written.body, shown.body)


def _token(settings: Mapping[str, Any]) -> str:
    return next(iter(secret_files.lines(settings, "token_file")), "")


def _login(settings: Mapping[str, Any]) -> str:
    return (secret_files.text(settings, "basic_auth_file") or "").strip()


def _target(
    settings: Mapping[str, Any], token: str, login: str, template: str | None
) -> tuple[str, dict[str, str]]:
    """Return the URL and headers, with the receiver's credentials filled in."""
    url, given = settings["url"], dict(settings["headers"])
    headers = {name: text.replace(TOKEN, token) for name, text in given.items()}
    if token and not any(TOKEN in text for text in (url, template or "", *given.values())):
        headers["Authorization"] = f"Bearer {token}"
    if login:
        headers["Authorization"] = f"Basic {b64encode(login.encode()).decode()}"
    return url.replace(TOKEN, token), headers


def _describe_error(error: OSError | ValueError) -> str:
    if isinstance(error, OSError):
        return f"{error.filename}: {error.strerror}"
    return str(error)


def _disables_as_gone(response: Response, settings: Mapping[str, Any]) -> bool:
    return response.status == GONE and settings["disable_on_gone"]


def _error_for_response(
    response: Response, settings: Mapping[str, Any], now_s: float, *, is_aborted: bool
) -> Refused | TryAgain:
    excerpt = shorten(" ".join(response.body.decode(errors="replace").split()), _EXCERPT_CHARS)
    # The webhook was created through the API, and its author may not be allowed to read the body.
    if "contents" in settings:
        excerpt = ""
    what = f"{settings['url']} answered {response.status}" + (f": {excerpt}" if excerpt else "")
    waits = _disables_as_gone(response, settings)  # until the webhook is enabled again
    if is_aborted or (is_final(response.status, settings["final_statuses"]) and not waits):
        return Refused(what, excerpt)
    after_ms = _retry_after_ms(response.headers.get("retry-after", ""), now_s)
    return TryAgain(
        what,
        after_ms,
        hold_handler_ms=(after_ms or 0) if response.status in _SLOW_DOWN_STATUSES else None,
    )


def _retry_after_ms(text: str, now_s: float) -> int | None:
    """Parse Retry-After, in seconds or as a date, and limit it to one day."""
    if text.isascii() and text.isdigit():
        seconds = float(text[:9])
    else:
        try:
            moment = parsedate_to_datetime(text)
        except ValueError, TypeError, OverflowError:
            return None
        seconds = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() - now_s  # HTTP uses UTC
    return int(min(max(seconds, 0), RETRY_AFTER_S_MAX) * 1000)
