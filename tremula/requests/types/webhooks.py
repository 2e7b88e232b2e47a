"""Types of the requests for webhooks."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from tremula.requests.types.base import Count, Doc, Duration, Headers, Time, closed
from tremula.requests.types.handlers import Pause

Contents = Annotated[dict[str, Any], Doc("The secrets and the body template, with their expiry.")]
Problem = Annotated[str | None, Doc("Why the receiver is not verified.")]
Search = Annotated[str, Doc("Text in the id, URL, pattern or owner, in any case.")]
Owners = Annotated[str, Doc("Only the webhooks of these owners, separated by commas.")]


class WebhookDefinition(TypedDict, total=False):
    """The configuration keys of a webhook handler. A new webhook requires `url` and `pattern`.
    Null restores a default. Durations are returned in milliseconds."""

    url: str | None
    pattern: Annotated[str | None, Doc("The topics to send.")]
    owner: Annotated[str | None, Doc("The tenant that it belongs to. It can be set only once.")]
    filter: Annotated[str | None, Doc("A condition that events must meet.")]
    secret: Annotated[str | None, Doc("The signing secret. Default: a new one.")]
    token: Annotated[str | None, Doc("A bearer token for the receiver.")]
    basic_auth: Annotated[str | None, Doc("`NAME:PASSWORD` for the receiver.")]
    body: Annotated[str | None, Doc("A JSON template for the request body.")]
    headers: Annotated[dict[str, str | None] | None, Doc("In an update, null removes a header.")]
    form: Literal["standard", "cloudevents", "cloudevents-binary"] | None
    template: Annotated[str | None, Doc("`slack`, `teams` or `pagerduty`.")]
    gateway_url: Annotated[str | None, Doc("Send the event's URL at this gateway, not its data.")]
    body_bytes_max: Count | None
    final_statuses: Annotated[list[int | str] | None, Doc("Statuses that are not retried.")]
    max_attempts: Annotated[Count | None, Doc("Returned as `retry_count`, which is one less.")]
    retry_for: Annotated[Duration | None, Doc("Instead of `max_attempts`: retry for this long.")]
    retry_for_ms: Count | None
    backoff: Annotated[Duration | list[Duration] | None, Doc("Returned as `retry_pauses`.")]
    backoff_max: Annotated[Duration | None, Doc("`backoff` doubles up to this, with jitter.")]
    backoff_max_ms: Count | None
    rate: Annotated[str | None, Doc("A rate such as `10/s`. Returned as `rate_limit`.")]
    rate_per_key: Annotated[str | None, Doc("Returned as `rate_limit_per_key`.")]
    retry_pauses: list[Duration] | None
    retry_count: Count | None
    on_failure: Literal["dead_letter", "skip", "block"] | None
    start: Annotated[str | Count | None, Doc("`latest`, `earliest` or a revision.")]
    order_by: Literal["key", "handler"] | None
    partitions: Count | None
    priority: Count | None
    concurrency: Count | None
    rate_limit: Annotated[str | None, Doc("A rate such as `10/s`.")]
    rate_limit_per_key: str | None
    batch_max: Count | None
    batch_wait: Duration | None
    batch_wait_ms: Count | None
    debounce: Duration | None
    debounce_ms: Count | None
    debounce_max: Duration | None
    debounce_ms_max: Count | None
    throttle: Duration | None
    throttle_ms: Count | None
    timeout: Duration | None
    timeout_ms: Count | None
    breaker_failures: Count | None
    breaker_open: Duration | None
    breaker_open_ms: Count | None
    disable_after: Duration | None
    disable_after_ms: Count | None
    disable_on_gone: Annotated[bool | None, Doc("Disable the webhook after a 410 response.")]
    report_executions: bool | None


@closed
class WebhookOptions(TypedDict, total=False):
    """Options for creating or updating a webhook."""

    name: Annotated[str | None, Doc("`shop` gives `ep_shop` or `ep_OWNER--shop`. Default: random.")]
    signature: Annotated[Literal["v1", "v2a"], Doc("A shared secret (default) or a key pair.")]
    verify: Annotated[bool | None, Doc("Require the receiver to prove that it knows the secret.")]
    replace: Annotated[list[str], Doc("Tables that an update replaces whole, such as `headers`.")]


@closed
class SampleEvent(TypedDict, total=False):
    """A synthetic event."""

    topic: str | None
    key: str | None
    payload: Any


class _Exchange(TypedDict, total=False):
    url: str
    id: Annotated[str, Doc("The `webhook-id` header.")]
    bytes: Annotated[int, Doc("The size of the request body.")]
    events: Annotated[int, Doc("The number of events in a batch.")]
    status: Annotated[int, Doc("The status of the response.")]
    headers: Annotated[Headers, Doc("The headers of the response.")]


class Delivery(_Exchange):
    """One delivery attempt."""

    number: int
    revision: int
    attempt: int
    started_ms: Time
    duration_ms: int
    node: NotRequired[str]
    outcome: NotRequired[str]
    error: NotRequired[str | None]
    topic: NotRequired[Annotated[str, Doc("Of the event, or of the newest event of a batch.")]]
    next_retry_ms: NotRequired[
        Annotated[int, Doc("The earliest time of the event's next attempt, until that is made.")]
    ]


class SentRequest(TypedDict):
    """A request to a receiver, without credentials."""

    headers: Headers
    body: str
    body_encoding: NotRequired[Annotated[Literal["base64"], Doc("Set if the body is not UTF-8.")]]


class RebuiltRequest(SentRequest):
    """The request of a delivery, without a signature. For a batch, it has only the newest event."""

    bytes: Annotated[int, Doc("The size of the body. Compare it with that of the delivery.")]
    is_truncated: Annotated[bool, Doc("Whether `body` has only the first 64 KiB.")]


class TestDelivery(_Exchange):
    """The result of sending a synthetic event."""

    webhook: str
    topic: str
    duration_ms: int
    error: str | None
    request: NotRequired[SentRequest]
    answer: Annotated[bytes | None, Doc("The start of the response body.")]


class Gap(TypedDict):
    """Revisions in which retention has deleted events that a disabled webhook had not received."""

    from_revision: int
    to_revision: int


class Webhook(TypedDict):
    """A webhook, without its secrets."""

    webhook: str
    owner: str | None
    version: int
    url: str
    events: Annotated[str, Doc("Its topic pattern.")]
    definition: WebhookDefinition
    secrets: Annotated[dict[str, list[int | None]], Doc("When each stored secret expires.")]
    is_verified: Annotated[bool | None, Doc("Null if verification is not required.")]
    enabled: bool
    disabled_reason: str | None
    abandoned: Annotated[bool, Doc("Disabled for so long that retention does not wait for it.")]
    gap: Gap | None
    pause: NotRequired[Pause]
    dead_letters: int
    failures: NotRequired[Annotated[int, Doc("Failed attempts since the last success, up to 100.")]]
    last: Delivery | None
    created_ms: Time
    actor: str | None


class UpdatedWebhook(Webhook):
    """A webhook after a change."""

    problem: Problem
    warning: Annotated[str | None, Doc("Why this node will block requests to the URL.")]


class RotatedWebhook(Webhook):
    """A webhook with its new secret, which is shown only once."""

    secret: str
    public_key: str | None


class CreatedWebhook(UpdatedWebhook, RotatedWebhook):
    """A new webhook with its secret, which is shown only once."""


_Source = TypedDict("_Source", {"from": Literal["dead letters", "log"]})


class Resent(_Source):
    """An event that is sent again."""

    webhook: str
    revision: int


class Recovered(TypedDict):
    """The number of dead letters that are sent again."""

    webhook: str
    recovered: int
    superseded: Annotated[int, Doc("Key changes that were left, because newer ones were sent.")]
