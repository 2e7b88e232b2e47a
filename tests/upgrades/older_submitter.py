"""A program for release 0.5. In every way, it submits jobs without their decorators' options."""

import sys
from typing import Any

from tremula import JobContext, effects, job, open_client, submit

DECLARED: dict[str, dict[str, Any]] = {
    "timed": {"expires": "1ms", "deadline": "1ms", "max_age": "1ms"},
    "debounced": {"debounce": "1h", "debounce_max": "2h"},
    "unique": {"unique": "1h", "if_exists": "refuse"},
    "delayed": {"delay": "1h", "unique_key": "u"},
    "limited": {"rate": "1/1h", "rate_key": "r"},
    "placed": {"key": "k", "tenant": "t", "priority": "low", "concurrency_key": "c"},
}
WAYS = 7  # in `submit_all`


def define(name: str) -> Any:
    def function(job: JobContext) -> None:
        pass

    return job("older", name=name, tags=["declared"], **DECLARED[name])(function)


FUNCTIONS = {name: define(name) for name in DECLARED}
globals().update(FUNCTIONS)  # for the worker


def submit_all(client: Any, label: str) -> None:
    for name, declared in FUNCTIONS.items():
        function = declared.using(tags=None, **dict.fromkeys(DECLARED[name]))
        effect = submit(function)
        client.submit(function)
        client.submit_many([effect])
        client.txn([effects.compare("absent", "mod_revision", ">", 0)], [], [effect])
        client.schedules.add(f"{label}-{name}", "@yearly", effect)
        client.schedules.run(f"{label}-{name}")
        client.submit("parents", "parent")
        with client.jobs("parents") as parents:
            next(iter(parents)).complete(effects=[effect, effects.txn([], [effect])])
        client.request("veto.override", ["a test", effect.name, list(effect.arguments)])


if __name__ == "__main__":
    with open_client(sys.argv[1]) as opened:
        submit_all(opened, sys.argv[2])
