"""The worker process that evaluates costly conditions and schemas, one at a time.

    stdin    [kind, text, delivery or nil, CPU seconds allowed]
    stdout   [whether it failed, result or reason, CPU seconds used]

The messages are msgpack arrays. The process exits when stdin is closed. The kernel terminates it
when an evaluation exceeds its CPU time, because the libraries cannot be interrupted.
"""

import resource
import signal
import sys
import time
from hashlib import blake2b
from typing import Final

import msgpack

from hooks.conditions.condition import ConditionFailed
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from tremula.events.event import VALUE_OR_PAYLOAD
from tremula.runtime.api.delivery import Delivery

WORKER_MEMORY_BYTES_MAX: Final = 1 << 30  # compiled patterns and one evaluation; enforced on Linux
SCHEMA_RESULTS_KEPT_MAX: Final = 4_096  # less than 1 KiB each

_results: Final[dict[bytes, object]] = {}


def main() -> None:
    """Serve evaluations until the node closes the pipe."""
    _limit_resources()
    with open(sys.stdin.fileno(), "rb", buffering=0) as requests:
        messages = msgpack.Unpacker(requests, use_list=False, strict_map_key=False)
        for kind, text, wire, cpu_s_max in messages:
            evaluation = Evaluation(EvaluationKind(kind), text, wire and Delivery.from_wire(wire))
            started = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, cpu_s_max)
            _run(evaluation)
            signal.setitimer(signal.ITIMER_PROF, 0)
            failed = isinstance(evaluation.result, ConditionFailed)
            result = evaluation.result.text if failed else evaluation.result
            sys.stdout.buffer.write(msgpack.packb((failed, result, time.process_time() - started)))
            sys.stdout.buffer.flush()


def _run(evaluation: Evaluation) -> None:
    """Run an evaluation, caching schema results, which depend only on the payload.

    Retries, split series and changes to other rules all submit the same payload again.
    """
    if evaluation.kind is not EvaluationKind.SCHEMA or evaluation.delivery is None:
        evaluation.run()
        return
    event = evaluation.delivery.event
    document = event.data[VALUE_OR_PAYLOAD]
    key = blake2b(msgpack.packb((evaluation.text, event.topic, document))).digest()
    if key not in _results:
        evaluation.run()
        _results[key] = evaluation.result
    evaluation.result = _results[key]
    if len(_results) > SCHEMA_RESULTS_KEPT_MAX:
        del _results[next(iter(_results))]


def _limit_resources() -> None:
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the libraries abort when memory runs out
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if sys.platform == "linux" and not 0 <= soft <= WORKER_MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (WORKER_MEMORY_BYTES_MAX, hard))


if __name__ == "__main__":
    main()
