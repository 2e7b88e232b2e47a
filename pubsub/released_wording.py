"""The wording of entry version 9 for messages that become replicated data.

The digest by which nodes compare their states covers only the code of a rejected request, so its
message can be reworded freely. But the rejection of an effect is stored in a dead letter, a
schedule or an event, and a few results contain a message. An old log has entries below
version 10, and there these messages must stay byte for byte. test_released_wording.py pins them,
and test_released_apply.py those of version 10.
"""

import re
from typing import Final

from tremula.values.rejection import Rejection

REWORDED_SINCE: Final = 10

_REWORDED_CODES: Final = ("malformed", "limit_exceeded", "reserved_topic")
"""Other rejections are unchanged, and may quote any text, as `vetoed` does."""

# (current, released), without leading labels such as `publish: topic: `. The first match is used.
_WORDINGS: Final = (
    ("the key must be a non-empty string", "the key must be a non-empty text"),
    ("the id must be a non-negative integer", "an id is an integer from 0"),
    ("the request id must be a non-negative integer", "the id of a request is an integer from 0"),
    ("{} must be a non-negative integer", "{} must be an integer from 0"),
    ("limit must be a positive integer", "limit must be an integer from 1"),
    (
        "a header name must be a string of {} bytes, and its value a string of {} bytes",
        "a header is a text of {} bytes and its value one of {}",
    ),
    ("{} must be a string within the size limit", "{} must be a text within limits"),
    ("{} must be strings within the size limit", "{} must be texts within limits"),
    ("{} must be a string of {}", "{} must be a text of {}"),
    ("start must be a string", "start must be a text"),
    ("headers must be a map of strings or nil", "headers must be a map of texts or nil"),
    ("{} cannot be used with a delay", "{} is for what is published at once"),
    ('"{}" is reserved for system events', '"{}" is one of the topics of the cluster itself'),
    (
        "its ranges cover too many keys that have just expired; try again",
        "its ranges would pass over too many keys that have just expired; ask again",
    ),
    ("its ranges scan more than {} rows", "its ranges look at more than {} rows"),
    ("{} has the wrong number of arguments", "{} has another number of arguments"),
    (
        "a value must be compared with bytes within the size limit",
        "a value is compared with bytes within limits",
    ),
    ("{} must be compared with a non-negative integer", "{} is compared with an integer from 0"),
    ("the reply timeout must be from {}", "the time for a reply is from {}"),
    ("the options must be a map", "the options are a map"),
    ("set either delay_ms or at_ms, not both", "delay_ms and at_ms are two times: one is needed"),
    (
        "concurrency requires a concurrency_key",
        "concurrency is a limit for the jobs of a concurrency_key, which is missing",
    ),
    (
        "unique_ms and if_exists require a unique_key",
        "unique_ms and if_exists are about the unique_key, which is missing",
    ),
    ("expected {} to {} arguments", "from {} to {} arguments are needed"),
    ("expected a topic, a key and a payload", "topic, key and payload are needed"),
    ("expected four strings", "four texts are needed"),
    ("expected a string", "a text is needed"),
    ("expected a non-empty string", "a non-empty text is needed"),
    ("expected a string of {}", "a text of {} is needed"),
    ("expected a list of {} strings of {}", "a list of {} texts of {} is needed"),
    ("expected a list of {} delays up to {}", "a list of {} pauses up to {} is needed"),
    ("expected a list of {} job ids", "a list of {} is needed"),
    ("expected {}", "{} is needed"),
    # in the results of `group.settle` and `hook.register`
    ("the job was cancelled: stop working on it", "somebody cancelled the job: end it"),
    ("the lease with token {} has expired", "the lease under token {} is over"),
    ("version {} is active; this node has {}", "version {} is in force; this node has {}"),
    ('group "{}" has {}, which cannot be changed', 'group "{}" has {} for ever'),
)
_LABELS: Final = re.compile(r"(?:[\w.]+: )*")


def for_entry(version: int, message: str) -> str:
    """Return a message in the wording that the version of the current entry requires."""
    if version >= REWORDED_SINCE:
        return message
    text = _LABELS.sub("", message, count=1)
    for current, released in _WORDINGS:
        if found := re.fullmatch(_pattern(current), text, re.DOTALL):
            return message.removesuffix(text) + released.format(*found.groups())
    return message


def rejection_for_entry(version: int, rejection: Rejection) -> Rejection:
    """Return a stored rejection in the wording that the current entry requires."""
    if rejection.code not in _REWORDED_CODES:
        return rejection
    return Rejection(rejection.code, for_entry(version, rejection.detail))


def _pattern(template: str) -> str:
    """Translate a template. Only a placeholder in quotes matches text chosen by the client."""
    escaped = re.escape(template).replace(r'"\{\}"', r'"(.+)"')
    return escaped.replace(r"\{\}", r"([\w, -]+)")
