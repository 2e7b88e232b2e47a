"""The scenarios, small enough to run in about a second each."""

from dataclasses import replace

from tests.hooks.execution.scheduling.scenarios.run import FOREVER, Scenario, Stream

HOUR = {"retry_for": "1h"}
HEALTHY = Stream("healthy", 20, start_s=2, rate=4)
BACKLOG = Stream("healthy", 300, start_s=2)
FAILING = Stream("failing", 40, failures=FOREVER)
DOWN = Stream("down", 600, down_s=8)

# A key that waits holds only itself.
WAITING_KEYS = [
    Scenario("failing keys", 8, [FAILING, HEALTHY], HOUR),
    Scenario(
        "a blocked key",
        8,
        [Stream("blocked", 600, keys=1, failures=FOREVER), HEALTHY],
        {"on_failure": "block"},
    ),
    Scenario(
        "slow failures",
        8,
        [Stream("failing", 3, work_s=1.5, failures=FOREVER), HEALTHY],
        {"concurrency": 3, **HOUR},
    ),
    Scenario(
        "slow failures, one slot",
        10,
        [Stream("failing", 2, work_s=0.5, failures=FOREVER), BACKLOG],
        {"concurrency": 1, **HOUR},
    ),
    Scenario(
        "polling keys",
        8,
        [Stream("polling", 10, work_s=0.2, polls=True), BACKLOG],
        {"concurrency": 2},
    ),
    Scenario(
        "busy keys", 8, [Stream("busy", 600, keys=3, work_s=0.05), HEALTHY], {"concurrency": 1}
    ),
    Scenario(
        "84 waiting events of 10 kB",
        8,
        [Stream("failing", 84, failures=FOREVER, size=10_000), HEALTHY],
        {"backoff": ["10s"], **HOUR},
        idle_hooks=39,  # on a node, this gives the shares of 10 hooks in a worker
    ),
    Scenario(
        "one waiting event of 900 kB",
        8,
        [Stream("failing", 1, failures=FOREVER, size=900_000), HEALTHY],
        {"backoff": ["10s"], **HOUR},
        idle_hooks=39,
    ),
]

# Without options, a failed event holds its key until it succeeds.
HELD_KEYS = [
    Scenario("held keys", 60, [FAILING, HEALTHY]),
    Scenario(
        "later events behind held keys",
        20,
        [Stream("down", 40, down_s=3), Stream("later", 40, start_s=4, like="down")],
    ),
    Scenario(
        "more held keys than the buffer has room for",
        12,
        [Stream("failing", 3_000, work_s=0, failures=FOREVER), replace(HEALTHY, start_s=5)],
        idle_hooks=63,  # its share is 2,048 events
    ),
]

RETRIES = [
    Scenario("each event fails once", 6, [Stream("flaky", 400, work_s=0.05, failures=1)]),
    Scenario(
        "a few retries within a rate",
        40,
        [Stream("flaky", 4, failures=3), Stream("healthy", 56, start_s=0.1)],
        {"rate": "2/s", "concurrency": 1, "backoff": ["1s"], "max_attempts": 5},
    ),
    Scenario(
        "lasting failures within a rate",
        12,
        [Stream("failing", 20, failures=FOREVER), Stream("healthy", 40, start_s=4)],
        {"rate": "10/s", **HOUR},
    ),
    Scenario(
        "an event beside failures within a slow rate",
        200,
        [Stream("failing", 2, failures=FOREVER), Stream("healthy", 1, start_s=25)],
        {"rate": "6/m", **HOUR},
    ),
    Scenario(
        "calls beside polls within a rate",
        12,
        [Stream("polling", 3, polls=True), Stream("calls", 3, start_s=2, rate=0.5, timeout="3s")],
        {"rate": "2/s", "concurrency": 1},
    ),
    Scenario(
        "one slow failure among quick ones",
        16,
        [
            Stream("failing", 1, work_s=4, failures=FOREVER),
            Stream("backlog", 400, start_s=4, work_s=0.2),
            Stream("flaky", 40, start_s=3.9, failures=1),
        ],
        HOUR,
    ),
    Scenario(
        "a first retry hangs",
        24,
        [
            Stream("backlog", 600, keys=6, work_s=0.1),
            Stream("flaky", 40, rate=2, failures=1),
            Stream("hanging", 1, start_s=0.05, work_s=5, failures=2),
        ],
        {"concurrency": 4, "timeout": "30s", "backoff": ["100ms"]},
    ),
    Scenario(
        "a new key while many recover, one slot",
        10,
        [Stream("down", 200, work_s=0.02, down_s=4), Stream("healthy", 12, start_s=5, rate=4)],
        {"concurrency": 1, "backoff": ["1s"], **HOUR},
    ),
    Scenario("an outage", 20, [DOWN], {"backoff": ["2s"], **HOUR}),
    Scenario(
        "an outage with one success a second",
        20,
        [DOWN, Stream("healthy", 10, start_s=0.5, rate=1)],
        {"backoff": ["2s"], **HOUR},
    ),
    Scenario(
        "an outage that outlasts the attempts",
        10,
        [Stream("down", 1_000, down_s=4)],
        {"backoff": ["1s"], "max_attempts": 3},
    ),
]

# Overload costs only the excess.
CALLS = [
    Scenario(
        "calls beside an import",
        20,
        [
            Stream("import", 1_500, keys=750, work_s=0.1),
            Stream("calls", 10, start_s=1, rate=2, timeout="2s"),
        ],
    ),
    Scenario(
        "a flood of calls beside an import",
        8,
        [
            Stream("import", 1_000, work_s=0.1),
            Stream("calls", 500, start_s=0.5, rate=100, work_s=0.1, timeout="2s"),
        ],
    ),
    Scenario(
        "calls beside a short backlog",
        8,
        [
            Stream("backlog", 200, work_s=0.2),
            Stream("calls", 10, start_s=0.5, rate=4, timeout="2s"),
        ],
    ),
    Scenario(
        "one long call among quick ones",
        22,
        [
            Stream("backlog", 700, keys=6, work_s=0.1),
            Stream("quick", 90, start_s=0.2, rate=5, timeout="2s"),
            Stream("long", 1, like="quick", start_s=1.05, work_s=12, timeout="30s"),
        ],
        {"concurrency": 4, "timeout": "30s"},
    ),
    Scenario(
        "a flood of calls beside a backlog",
        8,
        [
            Stream("backlog", 100, work_s=0.1),
            Stream("calls", 400, rate=100, work_s=0.1, timeout="2s"),
        ],
    ),
    Scenario(
        "a backlog beside four overloaded functions",
        8,
        [
            Stream("backlog", 60, start_s=0.5, work_s=0.2),
            *(Stream(f"calls{n}", 48, rate=12, work_s=0.2, timeout="2s") for n in range(4)),
        ],
    ),
    Scenario(
        "an overloaded key", 8, [Stream("calls", 90, keys=1, rate=15, work_s=0.1, timeout="1s")]
    ),
    Scenario(
        "an overloaded handler",
        8,
        [Stream("calls", 240, rate=40, work_s=0.1, timeout="1s")],
        {"concurrency": 1},
    ),
    Scenario(
        "overload with short timeouts",
        5,
        [Stream("calls", 120, rate=30, work_s=0.1, timeout="160ms")],
        {"concurrency": 1},
    ),
    Scenario(
        "one slow call, three times",
        30,
        [
            Stream("slow", 3, keys=1, rate=0.1, work_s=3, timeout="6s"),
            Stream("impatient", 3, keys=1, start_s=0.1, rate=0.1, timeout="1s", like="slow"),
            *(
                Stream(f"round{n}", 8, keys=1, start_s=10 * n + 0.2, timeout="6s", like="slow")
                for n in range(3)
            ),
        ],
    ),
    Scenario(
        "quick calls beside an overloaded function",
        26,
        [
            Stream("slow", 225, rate=15, work_s=0.8, timeout="10s"),
            Stream("quick", 30, rate=2, timeout="2s"),
        ],
    ),
]

CONFLICTS = [
    Scenario("events update one key", 6, [Stream("events", 100, work_s=0.02, updates=True)]),
    Scenario(
        "calls overload one stored key",
        6,
        [Stream("calls", 75, rate=15, work_s=0.1, timeout="500ms", updates=True)],
    ),
    Scenario(
        "tenants update one key",
        14,
        [
            Stream("large", 200, work_s=0.05, updates=True),
            Stream("small", 1, start_s=2.5, work_s=0.02, updates=True),
        ],
        has_jobs=True,
    ),
    Scenario(
        "tenants arrive during the first runs",
        8,
        [
            Stream("large", 200, work_s=0.02, updates=True),
            *(Stream(f"small{n}", 3, start_s=0.7, work_s=0.02, updates=True) for n in range(3)),
        ],
        has_jobs=True,
    ),
]

MIXES = [
    Scenario(
        "failures, polls, a backlog and calls",
        10,
        [
            FAILING,
            Stream("polling", 10, work_s=0.2, polls=True),
            Stream("backlog", 200, start_s=2, work_s=0.1),
            Stream("calls", 20, start_s=2, rate=4, timeout="2s"),
        ],
        HOUR,
    ),
    Scenario(
        "calls during an outage",
        12,
        [DOWN, Stream("calls", 10, start_s=2, rate=1, timeout="2s")],
        {"backoff": ["2s"], **HOUR},
    ),
]

SCENARIOS = [*WAITING_KEYS, *HELD_KEYS, *RETRIES, *CALLS, *CONFLICTS, *MIXES]
