"""The protocol between a node and its handler host: a stream of msgpack arrays over pipes.

From the node to the host:

    [START, version, settings]      sent once, first
    [RUN, id, handler_id, handler name, [delivery, ...], attempt, token, [cluster_id, ancestors],
     timeout_ms, coalesced, traceparent, [type, settings] or nil, the queue of its job or nil]
    [CANCEL, id]
    [STOP]                          run the shut-down callbacks

From the host to the node:

    [LOADING, name]                 a module, file or entry point is about to be imported
    [READY, [[handler_id, where, pattern, options, policy], ...], [[name, text, suggestion], ...],
     files, start-up errors, whether it has callbacks]
    [STOPPED]                       the shut-down callbacks have ended
    [REFUSED, text]                 instead of READY: the modules failed to load
    [DONE, id, outcome]
    [STUCK, id]                     a sync handler is past its timeout; only a kill stops it
    [LOG, level, message, fields, id]
    [JOB_OUTPUT, id, text, percent or nil]    a job's progress

`settings` is a map with `sources` (the fields of `hooks.configuration.sections.CodeSources`),
`paths`, `limits`, `built_in` and `client`. `client` is nil or [function, arguments] (see
`hooks.ports.ClientFactory`). `built_in` has such a pair for each handler type that the host
implements itself, and RUN carries the settings of those handlers. Each side writes all of its
pending messages at once.

The node starts the host from its own release, so the version only guards against a mixed
installation.
"""

from typing import Final

from tremula.runtime.processes.frames import FrameReader as FrameReader
from tremula.runtime.processes.frames import pack as pack

VERSION: Final = 12

START: Final = 1
RUN: Final = 2
CANCEL: Final = 3
STOP: Final = 4
READY: Final = 10
REFUSED: Final = 11
DONE: Final = 12
STUCK: Final = 14
LOG: Final = 15
LOADING: Final = 16
JOB_OUTPUT: Final = 18
STOPPED: Final = 19
