"""The source of an event: the handler, job or consumer group whose write it is.

A source is `hook:NAME`, `job:QUEUE/NAME` or `group:NAME`. It is the sixth item of an event's stored
meta, which a reader may ignore. Apply knows the source of effects. That of a request
is what its client claims, like its causation id, so no permission may depend on it.
"""

from typing import Final

from tremula.events.event import Meta

SINCE: Final = 14  # entry version
HOOK: Final = "hook:"
GROUP: Final = "group:"
_POSITION: Final = 5


def of_hook(name: str) -> str:
    return HOOK + name


def of_job(queue: str, name: str) -> str:
    return f"job:{queue}/{name}"


def of_group(name: str) -> str:
    return f"{GROUP}{name}"  # apply has not validated the name yet


def name_in(source: str) -> str:
    """Return a source without its kind."""
    return source.partition(":")[2]


def in_meta(meta: Meta | None) -> str | None:
    """Return the source in a stored meta, if it has one."""
    return meta[_POSITION] if meta is not None and len(meta) > _POSITION else None
