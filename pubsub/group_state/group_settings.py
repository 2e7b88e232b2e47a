"""The settings of a consumer group: its mode, leases and retries.

Only groups that were defined with options have a row. All others are partitioned, with the
defaults. The options of a definition are complete: an omitted option gets its default.
"""

from typing import Any, Final, NamedTuple

import apsw

from pubsub import log
from pubsub.group_state.group_tables import ASLEEP, LOWEST_FLOORS_SQL
from tremula.events.topics import did_you_mean
from tremula.jobs.declaration import Option
from tremula.jobs.validation import QUEUE_OPTIONS
from tremula.limits.events import BACKOFF_STEPS_MAX, COOLDOWN_MS_MAX, REDELIVERY_DELAY_MS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

PARTITIONED: Final = "partitioned"
COMPETING: Final = "competing"
JOBS: Final = "jobs"
"""The mode of a job queue. Such a group cannot be defined directly."""

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_settings(
    group_id INTEGER PRIMARY KEY,
    mode TEXT NOT NULL,
    protected INTEGER NOT NULL,      -- retention waits for the group
    cooldown_ms INTEGER NOT NULL,
    lease_ms INTEGER NOT NULL,
    max_deliveries INTEGER NOT NULL,
    backoff_ms TEXT NOT NULL,        -- space-separated integers
    max_in_flight INTEGER NOT NULL,
    ordered INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS group_pauses(
    group_id INTEGER PRIMARY KEY,    -- a row for each group that is paused
    wall_ms INTEGER NOT NULL         -- since when
) STRICT;
CREATE TABLE IF NOT EXISTS group_holds(
    group_id INTEGER PRIMARY KEY,    -- a row for each group that its owner has put on hold
    wall_ms INTEGER NOT NULL         -- since when
) STRICT;
"""

TABLES_BY_GROUP: Final = ("group_settings", "group_pauses", "group_holds")


class Settings(NamedTuple):
    """The options of a group, with defaults filled in."""

    mode: str = PARTITIONED
    protected: bool = True
    cooldown_ms: int = 0  # partitioned: how long live members keep their partitions after a move
    lease_ms: int = 30_000  # this and the following are for competing groups
    max_deliveries: int = 5
    backoff_ms: tuple[int, ...] = ()  # before the second, third, ... delivery; the last repeats
    max_in_flight: int = 1_000
    ordered: bool = False  # one event of a key at a time

    @property
    def is_competing(self) -> bool:
        """Whether members compete for each event, or job, instead of owning partitions."""
        return self.mode != PARTITIONED

    @property
    def is_queue(self) -> bool:
        """Whether the group is a job queue."""
        return self.mode == JOBS


DEFAULTS: Final = Settings()


_BOOLEAN: Final = Option(lambda value: type(value) is bool, "true or false")
_MODES: Final = (PARTITIONED, COMPETING)
_OPTIONS: Final = {
    "mode": Option(lambda value: value in _MODES, f'"{PARTITIONED}" or "{COMPETING}"'),
    "protected": _BOOLEAN,
    "cooldown_ms": Option(
        lambda value: is_count(value) and value <= COOLDOWN_MS_MAX,
        f"an integer from 0 to {COOLDOWN_MS_MAX}",
    ),
    # A queue stores its options in these, so the bounds are the same.
    "lease_ms": QUEUE_OPTIONS["lease_ms"],
    "max_deliveries": QUEUE_OPTIONS["max_attempts"],
    "backoff_ms": QUEUE_OPTIONS["backoff_ms"]._replace(
        expected=f"a list of at most {BACKOFF_STEPS_MAX} delays up to {REDELIVERY_DELAY_MS_MAX}"
    ),
    "max_in_flight": QUEUE_OPTIONS["concurrency"],
    "ordered": _BOOLEAN,
}
_ONLY_FOR_MODE: Final = {"cooldown_ms": PARTITIONED} | dict.fromkeys(
    ("lease_ms", "max_deliveries", "backoff_ms", "max_in_flight", "ordered"), COMPETING
)


def parse(options: Any) -> Settings | Rejection:
    """Parse the options of a definition. None gives the defaults."""
    if options is None:
        return DEFAULTS
    if not isinstance(options, dict):
        return malformed("options: expected a map")
    mode = options.get("mode", PARTITIONED)
    for name, value in options.items():
        option = _OPTIONS.get(name) if isinstance(name, str) else None
        if option is None:
            hint = did_you_mean(name, _OPTIONS)
            return malformed(f"options: expected only {', '.join(_OPTIONS)}{hint}")
        if not option.is_valid(value):
            return malformed(f"options: {name}: expected {option.expected}")
        if _ONLY_FOR_MODE.get(name) not in (None, mode):
            return malformed(f"options: {name} applies only to {_ONLY_FOR_MODE[name]} groups")
    values = dict(options)
    if "backoff_ms" in values:
        values["backoff_ms"] = tuple(values["backoff_ms"])
    return Settings(**values)


def load(connection: apsw.Connection, group_id: int) -> Settings:
    """Return the settings of a group, or the defaults if it was defined without options."""
    row = connection.execute(
        "SELECT mode, protected, cooldown_ms, lease_ms, max_deliveries, backoff_ms, max_in_flight,"
        " ordered FROM group_settings WHERE group_id = ?",
        (group_id,),
    ).fetchone()
    return DEFAULTS if row is None else from_row(*row)


def from_row(
    mode: str,
    protected: int,
    cooldown_ms: int,
    lease_ms: int,
    max_deliveries: int,
    backoff_ms: str,
    max_in_flight: int,
    ordered: int,
) -> Settings:
    """Build the settings from the columns of their row."""
    return Settings(
        mode,
        bool(protected),
        cooldown_ms,
        lease_ms,
        max_deliveries,
        tuple(int(step) for step in backoff_ms.split()),
        max_in_flight,
        bool(ordered),
    )


def refuse_queue(connection: apsw.Connection, group_id: int) -> Rejection | None:
    """Return a rejection if the group is a queue, for operations that apply only to the log."""
    if load(connection, group_id).is_queue:
        return Rejection(
            "wrong_mode", "the group belongs to a job queue: use the job and queue commands instead"
        )
    return None


def store(connection: apsw.Connection, group_id: int, settings: Settings) -> None:
    """Write the settings of a group."""
    connection.execute(
        "INSERT OR REPLACE INTO group_settings VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (
            group_id,
            settings.mode,
            int(settings.protected),
            settings.cooldown_ms,
            settings.lease_ms,
            settings.max_deliveries,
            " ".join(map(str, settings.backoff_ms)),
            settings.max_in_flight,
            int(settings.ordered),
        ),
    )


def describe(settings: Settings) -> dict[str, Any]:
    """Return the options that apply to the group's mode, in the format of `parse`."""
    described: dict[str, Any] = {}
    for name in _OPTIONS:
        value, mode = getattr(settings, name), _ONLY_FOR_MODE.get(name)
        if mode is None or settings.is_competing == (mode == COMPETING):
            described[name] = list(value) if isinstance(value, tuple) else value
    return described


def is_stopped_sql(group_id: str) -> str:
    """Return an SQL expression for whether a group is paused or held. `group_id` is a column."""
    return (
        f"(EXISTS (SELECT 1 FROM group_pauses AS x WHERE x.group_id = {group_id})"
        f" OR EXISTS (SELECT 1 FROM group_holds AS y WHERE y.group_id = {group_id}))"
    )


def is_paused(connection: apsw.Connection, group_id: int) -> bool:
    """Check whether an operator has paused the group."""
    paused = connection.execute("SELECT 1 FROM group_pauses WHERE group_id = ?", (group_id,)).get
    return paused is not None


def is_held(connection: apsw.Connection, group_id: int) -> bool:
    """Check whether the group's owner holds it."""
    held = connection.execute("SELECT 1 FROM group_holds WHERE group_id = ?", (group_id,)).get
    return held is not None


def protected_floors(
    connection: apsw.Connection, *, awake_only: bool = False
) -> list[tuple[str, str, int]]:
    """Return the name, pattern and lowest floor of each protected group, ordered by name."""
    floors = LOWEST_FLOORS_SQL
    if not awake_only:
        floors += (
            f" UNION ALL SELECT group_id, max(revision, {log.last_revision(connection)})"
            f" FROM group_sleepers WHERE state = {ASLEEP}"
        )
    rows = connection.execute(
        f"SELECT name, pattern, floor FROM ({floors}) AS f"
        " CROSS JOIN consumer_groups AS g ON g.id = f.group_id"
        " LEFT JOIN group_settings AS s ON s.group_id = g.id"
        " WHERE coalesce(protected, 1) ORDER BY name"
    )
    return [(name, pattern, floor) for name, pattern, floor in rows]
