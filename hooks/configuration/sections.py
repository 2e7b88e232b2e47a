"""The keys of the `[hooks]` section, and the types that describe the code that it loads."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, get_args

from hooks.capture import PrefixRule
from hooks.configuration import handler_parsers, tables
from hooks.configuration.capture import CAPTURE_RULES
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.handlers import HANDLERS
from hooks.configuration.parsers import (
    array,
    boolean,
    choice,
    expected,
    integer,
    path_string,
    string,
    strings,
    variable_names,
)
from hooks.configuration.schedules import SCHEDULES, DeclaredSchedule
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.tables import TableReader, parser, setting
from hooks.configuration.terms import Path
from hooks.configuration.vetoes import VETOES, DeclaredVeto
from hooks.outgoing.address_guard import networks
from tremula.events.catalogue import publish_problem
from tremula.events.event import SYSTEM_TOPICS
from tremula.events.topics import Pattern, compiled, is_reserved, split_patterns
from tremula.limits.events import ASYNC_CONCURRENCY_MAX
from tremula.runtime.project import SETTINGS, Isolation, Loop, validate

SHELL_PROGRAM: Final = "sh"  # runs commands that have shell = true


def _program_problem(program: str) -> str | None:
    is_relative = "/" in program and not program.startswith("/")
    return "expected an absolute path, or a name to look up in PATH" if is_relative else None


def _networks_problem(texts: Iterable[str]) -> str | None:
    try:
        networks(texts)
    except ValueError as error:
        return f"{error}; expected a network such as 10.0.0.0/8"
    return None


def _module_problem(name: str) -> str | None:
    is_valid = all(part.isidentifier() for part in name.split("."))
    return None if is_valid else "expected the name of a Python module"


@parser("boolean or array of strings")
def _entry_points(value: object, reader: TableReader) -> object:
    if isinstance(value, bool):
        return value
    if not isinstance(value, list | tuple):
        raise ValueError("expected true, false or an array of names")
    return strings.parse(value, reader) or False


@parser("boolean")
def _strict(value: object, reader: TableReader) -> object:
    if not isinstance(value, bool) and value != "0.9":
        raise ValueError(expected("true or false", value))
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class ShellRules:
    """The `[hooks.shell]` table."""

    allow_commands: tuple[str, ...] = setting(
        array(string.checked(_program_problem), strings),
        (),
        "The programs that handlers may run, spelled exactly as in `command`: absolute paths, or"
        " names to look up in `PATH`. List `sh` to allow `shell = true`. Empty allows all.",
    )
    allow_env: tuple[str, ...] = setting(
        variable_names, (), "The variables that handlers may list in `env`. Empty allows all."
    )

    def refusal(self, settings: ShellSettings) -> str | None:
        """Return why these rules forbid a command, or None."""
        program = SHELL_PROGRAM if settings.shell else settings.command[0]
        if self.allow_commands and program not in self.allow_commands:
            return f'command "{program}" is not in allow_commands of [hooks.shell]'
        if self.allow_env:
            for name in settings.env:
                if name not in self.allow_env:
                    return f'env "{name}" is not in allow_env of [hooks.shell]'
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class WebhookRules:
    """The `[hooks.webhooks]` table."""

    open_networks: tuple[str, ...] = setting(
        strings.checked(_networks_problem),
        (),
        'Networks that webhooks may reach besides the public internet, such as `"10.0.0.0/8"`.',
    )
    owner_networks: tuple[str, ...] = setting(
        strings.checked(_networks_problem),
        (),
        "The same for webhooks that have an owner. `open_networks` does not apply to them.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class HooksConfig:
    """The validated `[hooks]` section. Its paths are absolute if it was loaded from a file."""

    enabled: bool = setting(boolean, True, "Whether handlers run on this node.")
    publish_topics: tuple[Pattern, ...] = setting(
        array(handler_parsers.pattern.checked(publish_problem).then(Pattern), strings),
        (),
        "The system topics that reach handlers and subscribers. Empty means all. The log, key"
        " watches, consumer groups, file handlers and key mirrors always have every event. A change"
        " also applies to the events that have not been read yet. This is only the initial value,"
        " taken from the first node that starts with one; to change it, use"
        " `cluster hook settings`.",
    )
    modules: tuple[str, ...] = setting(
        array(string.checked(_module_problem), strings),
        (),
        "Python modules with `@hook` functions, installed or next to the configuration file.",
    )
    directory: str | None = setting(
        path_string,
        None,
        "A directory of `*.py` modules with `@hook` functions and of `*.toml` files with"
        " `[[handlers]]` and `[[schedules]]`. Files that start with `_` or `.` are ignored.",
    )
    entry_points: bool | tuple[str, ...] = setting(
        _entry_points,
        False,
        "Entry points of the group `tremula.hooks` to load: `true` for all, or their names.",
    )
    loop: Loop | None = setting(
        choice(get_args(Loop)),
        None,
        "The event loop for async functions that do not set `loop=`. By default it is"
        " `TREMULA_LOOP`, or else asyncio.",
    )
    isolation: Isolation | None = setting(
        choice(get_args(Isolation)),
        None,
        "[The process](processes.md) for jobs that do not set `isolation=`. By"
        ' default it is `TREMULA_ISOLATION`, or else "process".',
    )
    preload: bool | None = setting(
        boolean,
        None,
        "Import the code once and fork the processes, instead of importing it in each. It is"
        " refused if the import leaves a connection open. By default it is `TREMULA_PRELOAD`, or"
        " else `false`.",
    )
    strict: bool | str | None = setting(
        _strict,
        None,
        "With `false`, [hazards](hazards.md) only warn. By default it is `TREMULA_STRICT`, or else"
        ' `true`, which can also be written as "0.9".',
    )
    retry_after_cleanup: bool | None = setting(
        boolean,
        None,
        "Let a workflow's run continue although it has cleaned up after an exception outside a"
        " step. By default it is `TREMULA_RETRY_AFTER_CLEANUP`, or else `false`.",
    )
    async_concurrency: int | None = setting(
        integer(1, ASYNC_CONCURRENCY_MAX),
        None,
        "This node's limit on concurrent async jobs and runs of a queue. By default it is"
        " `TREMULA_ASYNC_CONCURRENCY`, or else 100 for functions without their own `concurrency`"
        " (16 with Django's ORM).",
    )
    local_reads: bool | None = setting(
        boolean,
        None,
        "Let a hook's store [read the node's own state](hook-semantics.md#local-reads), without a"
        " quorum. By default it is `TREMULA_LOCAL_READS`, or else `true`.",
    )
    keep_runs: str | None = setting(
        string.checked(partial(validate, "keep_runs")),
        None,
        "How long a finished run [is kept](finished-jobs.md) if its workflow sets no `keep`."
        " By default it is `TREMULA_KEEP_RUNS`, or else 30 days.",
    )
    keep_jobs: str | None = setting(
        string.checked(partial(validate, "keep_jobs")),
        None,
        "The same for other jobs. By default it is `TREMULA_KEEP_JOBS`, or else one day.",
    )
    defaults: str | None = setting(choice(SETTINGS["defaults"].choices), None, "Has no effect.")
    runtime: str | None = setting(choice(SETTINGS["runtime"].choices), None, "Has no effect.")
    required: bool = setting(
        boolean,
        False,
        "Do not start the node if a module, function or file cannot load. Otherwise the node logs"
        " the problem, shows it in `cluster hook list` and runs without that part.",
    )
    watch_files: bool = setting(
        boolean,
        True,
        "Reload `[hooks]`, as on SIGHUP, when the file, the directory or a module changes.",
    )
    shell: ShellRules = setting(
        tables.table(ShellRules), ShellRules(), "Restrictions for `shell` handlers on this node."
    )
    webhooks: WebhookRules = setting(
        tables.table(WebhookRules), WebhookRules(), "Restrictions for outgoing webhooks."
    )
    handlers: tuple[HandlerDefinition, ...] = setting(
        HANDLERS.as_parser(),
        (),
        "One handler. The keys that all types share, except `enabled` and `required`, are its"
        " policy: they are registered in the cluster and apply on every node, regardless of that"
        " node's file. `@hook` takes them as options, except `type`.",
    )
    capture: tuple[PrefixRule, ...] = setting(
        CAPTURE_RULES.as_parser(),
        (),
        "How much of a written value the event log stores, by key prefix. These are only the "
        "initial rules, taken from the first node that starts with some; to change them, use "
        "`cluster hook capture`.",
    )
    schedules: tuple[DeclaredSchedule, ...] = setting(SCHEDULES.as_parser(), (), "One schedule.")
    vetoes: tuple[DeclaredVeto, ...] = setting(  # the key is `veto`
        VETOES.as_parser(),
        (),
        "One veto rule. A rule in any node's file applies on all nodes. Set exactly one of"
        " `require`, `schema`, `ask`, `handler_id`, `command` and `url`.",
    )
    schemas: tuple[str, ...] = ()  # the schema files that veto rules refer to

    @property
    def has_code_sources(self) -> bool:
        """Whether handlers may also be defined outside of `[[hooks.handlers]]`."""
        return bool(self.modules or self.directory or self.entry_points)

    @property
    def declarations(self) -> dict[str, object]:
        """The keys that say how Python code runs, if they are set."""
        return {key: getattr(self, key) for key in SETTINGS if getattr(self, key) is not None}

    def routes(self, topic: str) -> bool:
        """Return whether a topic reaches handlers. `publish_topics` limits only system topics."""
        if not self.publish_topics or not is_reserved(topic):
            return True
        return any(pattern.matches(topic) for pattern in self.publish_topics)

    def routing_problem(self, handler: HandlerDefinition) -> str | None:
        """Return a message if `publish_topics` excludes every topic of a handler."""
        if not handler.gets_events or handler.copies_state:
            return None
        for pattern in filter(is_reserved, split_patterns(handler.pattern.text)):
            topics = filter(compiled(pattern).matches, SYSTEM_TOPICS.values())
            if not any(map(self.routes, topics)):
                return (
                    f'publish_topics excludes all topics of handler "{handler.name}" ({pattern}),'
                    " so it would never run"
                )
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadProblem:
    """A configured handler, module or file that this node cannot load.

    The node starts without it and reports it in its log, in `hook list` and in `doctor`. If it is
    `required`, the node does not start.

    `name` is the handler's name, or else that of the module, file or entry point. `handler` is set
    if only the code is missing: the policy can still be registered, together with `str(problem)`,
    so that the nodes that have the code can run it.
    """

    name: str
    text: str
    location: str = ""  # FILE:LINE or MODULE:FUNCTION, if that adds to the name
    required: bool = False
    handler: HandlerDefinition | None = None
    path: Path = ()  # the related key in the node's configuration file, if there is one
    suggestion: str | None = None  # the likely correct spelling
    # the missing part may be defined in a source that was not loaded
    may_be_elsewhere: bool = False
    is_tolerated: bool = False  # even with `[hooks] required`

    def __str__(self) -> str:
        hint = f' (did you mean "{self.suggestion}"?)' if self.suggestion else ""
        return f"{self.location or self.name}: {self.text}{hint}"
