"""Tests for parsing the [hooks] section, and for its error messages."""

from typing import Any

import pytest

from hooks.configuration.config import parse_hooks, with_registered
from hooks.configuration.definition import HandlerType
from hooks.configuration.handlers import parse_handler
from hooks.configuration.sections import HooksConfig, ShellRules
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.terms import OnFailure
from tests.hooks.configuration.declarations import function, problems_of
from tremula.runtime.loading.registry import RegisteredFunction

SHELL = {"name": "h", "pattern": "hooks.kv.*", "type": "shell", "command": "notify"}
PYTHON = {"name": "h", "pattern": "hooks.kv.*", "type": "in_process", "handler_id": "f"}


def test_the_keys_of_the_original_specification_are_accepted() -> None:
    """A section written for Tremula's predecessor parses, as far as its features exist here."""
    config, problems = parse_hooks(
        {
            "enabled": True,
            "publish_topics": ["hooks.>"],
            "handlers": [
                {
                    "name": "cache-invalidation",
                    "pattern": "hooks.kv.write_committed",
                    "execution_mode": "direct",
                    "type": "in_process",
                    "handler_id": "cache_invalidator",
                },
                {
                    "name": "external-notification",
                    "pattern": "hooks.cluster.leader_elected",
                    "execution_mode": "job",
                    "type": "shell",
                    "command": "/usr/local/bin/notify-leader-change.sh --now",
                    "timeout_ms": 30000,
                    "retry_count": 5,
                    "job_priority": "high",
                },
            ],
        }
    )
    assert problems == []
    assert config is not None
    first, second = config.handlers
    assert (first.timeout_ms, first.retry_count, first.group_of("a")) == (
        5000,
        3,
        "hook.cache-invalidation",
    )
    assert ShellSettings.of(second.settings).command == (
        "/usr/local/bin/notify-leader-change.sh",
        "--now",
    )
    assert second.on_failure is OnFailure.DEAD_LETTER


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({**SHELL, "patern": "x"}, 'patern: unknown key (did you mean "pattern"?)'),
        ({**SHELL, "type": "shel"}, '(did you mean "shell"?)'),
        (
            {"name": "h", "type": "forward", "pattern": ">", "target_cluster": "a:1"},
            "target_topic: is required: the pattern matches reserved topics",
        ),
        ({**SHELL, "pattern": "hooks.kv.write_commited"}, 'mean "hooks.kv.write_committed"?'),
        ({**SHELL, "pattern": "hook.kv.*"}, '(did you mean "hooks.kv.*"?)'),
        ({**SHELL, "pattern": "hooks..kv"}, "segment 2 is empty"),
        ({**SHELL, "pattern": 5}, "pattern: expected a non-empty string"),
        ({**SHELL, "name": "a b"}, "name: expected 1 to 128 of the characters A-Z a-z 0-9 . _ -"),
        ({**SHELL, "timeout_ms": 30_001}, "timeout_ms: expected an integer from 1 to 30000"),
        ({**SHELL, "timeout_ms": True}, "timeout_ms: expected an integer from 1 to 30000"),
        ({**SHELL, "retry_count": -1}, "retry_count: expected an integer from 0 to 10"),
        ({**SHELL, "partitions": 12}, "partitions: expected a power of two"),
        ({**SHELL, "start": "lates"}, '(did you mean "latest"?)'),
        ({**SHELL, "start": 0}, 'start: expected "latest", "earliest" or a revision of at least'),
        (
            {**SHELL, "on_failure": "drop"},
            'on_failure: expected one of "dead_letter", "skip", "block"',
        ),
        ({**SHELL, "enabled": "yes"}, "enabled: expected true or false"),
        ({**SHELL, "command": []}, "command: expected a string or a non-empty array of strings"),
        ({**SHELL, "command": "a 'b"}, "command: cannot be split into arguments"),
        ({**SHELL, "command": "x" * 5000}, "has 5001 bytes; the limit is 4096"),
        ({**SHELL, "command": ["x"] * 101}, "has 101 arguments; the limit is 100"),
        ({**SHELL, "command": ["a"], "shell": True}, "must be a string if shell = true"),
        ({**SHELL, "env": ["A=1"]}, "env: expected an array of environment variable names"),
        ({**SHELL, "handler_id": "f"}, 'handler_id: requires type = "in_process"'),
        ({**PYTHON, "working_dir": "/"}, 'working_dir: requires type = "shell"'),
        ({"name": "h", "pattern": ">", "type": "shell"}, 'command: is required for type = "shell"'),
        (
            {"name": "h", "pattern": ">", "type": "in_process"},
            'handler_id: is required for type = "in_process"',
        ),
    ],
)
def test_a_mistake_is_named_with_its_key(table: dict[str, Any], expected: str) -> None:
    """One wrong key gives one problem that says what was expected."""
    (problem,) = problems_of(table)
    assert expected in problem


def test_all_problems_come_at_once_with_their_paths() -> None:
    """The operator does not have to fix a file one error at a time."""
    config, problems = parse_hooks(
        {
            "enable": True,
            "publish_topics": ["hooks.kv.written"],
            "modules": ["my-hooks"],
            "handlers": [{**SHELL, "timeout_ms": 0, "retries": 1}, "x", {**SHELL, "name": "h2"}],
        }
    )
    assert config is None
    assert [problem.path for problem in problems] == [
        ("hooks", "enable"),
        ("hooks", "publish_topics", 0),
        ("hooks", "modules", 0),
        ("hooks", "handlers", 0, "timeout_ms"),
        ("hooks", "handlers", 0, "retries"),
        ("hooks", "handlers", 1),
    ]


def test_publish_topics_must_match_system_topics() -> None:
    """A pattern without any system topic would hide all system events from handlers."""
    _, (problem,) = parse_hooks({"publish_topics": ["hooks.kv.*", "orders.>"]})
    assert problem.path == ("hooks", "publish_topics", 1)
    assert "matches no system topic" in problem.message
    assert parse_hooks({"publish_topics": ["*.kv.>"]})[1] == []


def test_two_handlers_cannot_share_a_name() -> None:
    """They would share a position in the log."""
    _, problems = parse_hooks({"handlers": [SHELL, SHELL]})
    assert [problem.path for problem in problems] == [("hooks", "handlers", 1, "name")]


def test_a_handler_that_publish_topics_silences_is_refused() -> None:
    """A handler that would never run is a mistake, not a preference."""
    _, problems = parse_hooks({"publish_topics": ["hooks.cluster.>"], "handlers": [SHELL]})
    assert "would never run" in str(problems[0])
    config, _ = parse_hooks({"publish_topics": ["hooks.cluster.>"]})
    assert config is not None
    assert config.routes("hooks.cluster.node_added")
    assert not config.routes("hooks.kv.write_committed")
    assert config.routes("orders.created"), "only system topics are filtered"


def test_a_shell_command_is_not_split() -> None:
    """With shell = true the command is one script."""
    definition, _ = parse_handler({**SHELL, "command": "a | b 'c", "shell": True})
    assert definition is not None
    assert ShellSettings.of(definition.settings).command == ("a | b 'c",)


def test_decorated_functions_become_handlers_unless_a_table_names_them() -> None:
    """A table overrides the decorator, and the other functions keep the decorator's options."""
    config, _ = parse_hooks({"handlers": [{**PYTHON, "name": "mine"}]})
    assert config is not None
    handlers, problems = with_registered(
        config, [function("f", "hooks.>"), function("g", "hooks.kv.*", priority=5)]
    )
    assert problems == []
    assert [(handler.name, handler.pattern.text) for handler in handlers] == [
        ("mine", "hooks.kv.*"),
        ("g", "hooks.kv.*"),
    ]
    assert handlers[1].priority == 5
    assert handlers[1].type is HandlerType.IN_PROCESS


@pytest.mark.parametrize(
    ("functions", "expected"),
    [
        ([], 'no loaded module registers a function "f"'),
        ([function("function")], '(did you mean "function"?)'),
        ([function("f"), function("g")], "hooks.modules.m:g: has no pattern"),
        ([function("f"), function("g", "hooks.kv.wrote")], "no event type matches"),
        (
            [function("f"), function("g", ">", priority=-1)],
            "hooks.modules.m:g: priority: expected an integer from 0 to",
        ),
        ([function("f"), function("h", ">")], 'duplicate handler name "h"'),
    ],
)
def test_a_mismatch_with_the_modules_is_refused(
    functions: list[RegisteredFunction], expected: str
) -> None:
    """A function without a handler, or a handler without a function, is always reported."""
    wanted = "functoin" if functions and functions[0].handler_id == "function" else "f"
    config, _ = parse_hooks({"handlers": [{**PYTHON, "handler_id": wanted}]})
    assert config is not None
    _, problems = with_registered(config, functions)
    assert expected in str(problems[0])


def test_an_empty_section_is_valid() -> None:
    """Every key is optional."""
    assert parse_hooks({}) == (HooksConfig(), [])


def test_every_key_of_the_section_is_parsed() -> None:
    """The remaining keys of [hooks] are parsed, using non-default values."""
    config, problems = parse_hooks(
        {
            "enabled": False,
            "directory": "hooks.d",
            "entry_points": ["audit"],
            "required": True,
            "watch_files": False,
            "shell": {"allow_commands": ["sh", "/bin/echo"], "allow_env": ["PATH"]},
        }
    )
    assert problems == []
    assert config == HooksConfig(
        enabled=False,
        directory="hooks.d",
        entry_points=("audit",),
        required=True,
        watch_files=False,
        shell=ShellRules(allow_commands=("sh", "/bin/echo"), allow_env=("PATH",)),
    )
    every, _ = parse_hooks({"entry_points": True})
    assert every is not None
    assert every.entry_points is True


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({"directroy": "x"}, 'hooks.directroy: unknown key (did you mean "directory"?)'),
        ({"directory": ""}, "hooks.directory: expected a non-empty string"),
        (
            {"entry_points": "audit"},
            "hooks.entry_points: expected true, false or an array of names",
        ),
        ({"entry_points": ["a", "a"]}, 'hooks.entry_points: "a" is listed twice'),
        ({"modules": "m"}, "hooks.modules: expected an array of non-empty strings"),
        ({"required": "yes"}, "hooks.required: expected true or false"),
        ({"watch_files": 1}, "hooks.watch_files: expected true or false"),
        ({"enabled": 0}, "hooks.enabled: expected true or false"),
        ({"shell": True}, "hooks.shell: expected a table"),
        ({"shell": {"allow_command": []}}, 'unknown key (did you mean "allow_commands"?)'),
        (
            {"shell": {"allow_commands": "sh"}},
            "hooks.shell.allow_commands: expected an array of non-empty",
        ),
        (
            {"shell": {"allow_commands": ["bin/x"]}},
            "hooks.shell.allow_commands.0: expected an absolute path, or a",
        ),
        (
            {"shell": {"allow_env": ["A-B"]}},
            "hooks.shell.allow_env: expected an array of environment",
        ),
        ({"handlers": {}}, "hooks.handlers: expected an array of tables:"),
    ],
)
def test_a_mistake_in_the_section_is_named(table: dict[str, Any], expected: str) -> None:
    """One wrong key gives one problem that says what was expected."""
    config, problems = parse_hooks(table)
    assert config is None
    (problem,) = map(str, problems)
    assert expected in problem


@pytest.mark.parametrize(
    ("rules", "keys", "expected"),
    [
        ({}, {}, None),
        ({"allow_commands": ("notify",)}, {}, None),
        ({"allow_commands": ("/bin/notify",)}, {}, '"notify" is not in allow_commands'),
        ({"allow_commands": ("notify",)}, {"shell": True}, '"sh" is not in allow_commands'),
        ({"allow_commands": ("sh",)}, {"shell": True}, None),
        ({"allow_env": ("PATH",)}, {"env": ["PATH"]}, None),
        ({"allow_env": ("PATH",)}, {"env": ["HOME"]}, '"HOME" is not in allow_env'),
    ],
)
def test_a_node_can_restrict_commands_and_variables(
    rules: dict[str, Any], keys: dict[str, Any], expected: str | None
) -> None:
    """Commands are matched exactly as the handler spells them, so a match is unambiguous."""
    definition, _ = parse_handler({**SHELL, **keys})
    assert definition is not None
    refusal = ShellRules(**rules).refusal(ShellSettings.of(definition.settings))
    assert refusal == expected if expected is None else expected in str(refusal)


def test_after_must_name_an_existing_handler() -> None:
    """An unknown name is a parse error, unless handlers can also come from other sources."""
    handlers = [{**SHELL, "name": "audit"}, {**SHELL, "name": "b", "after": "adit"}]
    _, problems = parse_hooks({"handlers": handlers})
    assert [str(problem) for problem in problems] == [
        'hooks.handlers.1.after: there is no handler "adit" to wait for (did you mean "audit"?)'
    ]
    for elsewhere in ({"modules": ["m"]}, {"directory": "d"}, {"entry_points": True}):
        config, problems = parse_hooks({**elsewhere, "handlers": handlers})
        assert config is not None, problems


def test_handlers_that_wait_for_each_other_are_refused() -> None:
    """None of them would ever start."""
    handlers = [
        {**SHELL, "name": "a"},
        {**SHELL, "name": "b", "after": ["a", "c"]},
        {**SHELL, "name": "c", "after": "b"},
    ]
    _, problems = parse_hooks({"handlers": handlers})
    assert [str(problem) for problem in problems] == [
        "hooks.handlers.1.after: would never start: b after c after b"
    ]


@pytest.mark.parametrize(
    ("command", "sign"),
    [
        ("echo x > out.txt", ">"),
        ("echo x >>out.txt", ">>"),
        ("sort | uniq", "|"),
        ("true && false", "&&"),
        ("run 2>&1", "2>"),
        ("echo '|' \\; \"a > b\" http://x/?a=1&b=2", None),
        (["echo", ">"], None),
    ],
)
def test_shell_operators_are_refused_without_a_shell(command: object, sign: str | None) -> None:
    """Without a shell, an operator would be a plain argument.

    Quoted, escaped or in a list, it is allowed.
    """
    problems = problems_of({**SHELL, "command": command})
    assert problems == (
        [] if sign is None
        else [f"command: {sign} is a shell operator: add shell = true, or quote it"]
    )  # fmt: skip
    assert problems_of({**SHELL, "command": "echo x > out.txt", "shell": True}) == []
