"""Tests for assembling a node's handlers from all sources, and reporting those left out."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from hooks.configuration.assembly import (
    Assembly,
    HandlersFile,
    as_problem,
    assemble,
    parse_handlers_file,
    resolve_handler_paths,
)
from hooks.configuration.config import parse_hooks
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.relations import cycles_of_after
from hooks.configuration.sections import HooksConfig, LoadProblem
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.terms import Path
from hooks.limits import HookLimits
from tests.hooks.configuration.declarations import function
from tremula.runtime.loading.registry import RegisteredFunction

SHELL = {"pattern": "hooks.kv.*", "type": "shell", "command": "notify"}
PYTHON = {"pattern": "hooks.kv.*", "type": "in_process"}


def config(*handlers: Mapping[str, Any], **section: Any) -> HooksConfig:
    found, problems = parse_hooks({**section, "handlers": list(handlers)})
    assert found is not None, problems
    return found


def file(path: str, table: Mapping[str, Any]) -> HandlersFile:
    return parse_handlers_file(path, table, lambda at: f"{path}:{_last_number(at)}")


def _last_number(path: Path) -> int:
    return next((part for part in reversed(path) if isinstance(part, int)), 0) + 1


def names(assembly: Assembly) -> list[str]:
    return [handler.name for handler in assembly.handlers]


def test_handlers_from_all_sources_are_combined_in_order() -> None:
    """Handlers come from the configuration file, then the directory, then the code."""
    first = {**PYTHON, "name": "first", "handler_id": "f"}
    second = file("/d/b.toml", {"handlers": [{**SHELL, "name": "second"}]})
    found = assemble(config(first), [function("f", ">"), function("third", ">")], [second])
    assert names(found) == ["first", "second", "third"]
    assert found.problems == ()
    assert found.handlers[0].pattern.text == "hooks.kv.*", "the table wins over the decorator"


def test_an_unknown_decorator_option_affects_only_its_function() -> None:
    """The error names the module, function, option and closest match, even if a table defines the
    handler. Invalid values are reported too, and `required` still applies."""
    functions = [
        function("misspelt", ">", priorty=1, comand="x", required=True),
        function("bad", ">", priority=None),
        replace(function("odd"), options={"pattern": 5}),
        function("named", None, tiemout=1),
        function("good", ">"),
    ]
    table = {**PYTHON, "name": "named", "handler_id": "named"}
    found = assemble(config(table), functions)
    assert names(found) == ["named", "good"]
    assert [str(problem) for problem in found.problems] == [
        'm:misspelt: priorty: @hook has no such option (did you mean "priority"?)',
        "m:misspelt: comand: @hook has no such option",
        "m:bad: priority: expected an integer from 0 to 1000, got None",
        "m:odd: pattern: expected a non-empty string",
        'm:named: tiemout: @hook has no such option (did you mean "timeout"?)',
    ]
    assert [problem.name for problem in found.fatal] == ["misspelt", "misspelt"]


def test_a_command_that_a_node_may_not_run_is_left_out() -> None:
    """The handler's policy is still known, so nodes that allow the command can run it."""
    files = [file("/d/b.toml", {"handlers": [{**SHELL, "name": "second"}]})]
    rules = {"allow_commands": ["/bin/echo"]}
    found = assemble(config({**SHELL, "name": "first", "required": True}, shell=rules), [], files)
    assert names(found) == []
    refusal = 'command "notify" is not in allow_commands of [hooks.shell]'
    assert [str(problem) for problem in found.problems] == [
        f"first: {refusal}", f"/d/b.toml:1: {refusal}",
    ]  # fmt: skip
    assert [problem.handler is not None for problem in found.problems] == [True, True]
    assert [problem.name for problem in found.fatal] == ["first"]


def test_a_single_handler_is_named_after_its_file() -> None:
    """If a file has several handlers, each needs a name."""
    assert file("/d/audit.toml", {"handlers": [SHELL]}).handlers[0].handler.name == "audit"
    assert file("/d/audit.toml", {"hooks": {"handlers": [SHELL]}}).handlers[0].location == (
        "/d/audit.toml:1"
    )
    two = file("/d/audit.toml", {"handlers": [SHELL, {**SHELL, "name": "b"}]})
    assert [candidate.handler.name for candidate in two.handlers] == ["b"]
    assert [str(problem) for problem in two.problems] == ["/d/audit.toml:1: name: is required"]


def test_handler_paths_are_relative_to_their_file() -> None:
    """A directory can be moved as a whole. Absolute paths are unchanged."""
    row = {**SHELL, "working_dir": "scripts"}
    (candidate,) = file("/d/a.toml", {"handlers": [row]}).handlers
    assert ShellSettings.of(candidate.handler.settings).working_dir == "/d/scripts"
    rendered = {"name": "f", "type": "file", "path": "/etc/x"}
    (handler,) = config(rendered).handlers
    assert FileSettings.of(resolve_handler_paths(handler, "/d").settings).path == "/etc/x"


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({}, "/d/a.toml: has no [[handlers]]"),
        ({"handlers": {}}, "/d/a.toml:1: handlers: expected an array of tables"),
        ({"handlers": [1]}, "/d/a.toml:1: handlers.0: expected a table"),
        ({"handler": [SHELL]}, 'handler: unknown key (did you mean "handlers"?)'),
        ({"hooks": 1}, "hooks: expected a table"),
        ({"hooks": {"modules": ["m"]}}, "hooks.modules: is only valid in the node"),
        ({"handlers": [{**SHELL, "timeout": 1}]}, "/d/a.toml:1: timeout: expected a duration"),
    ],
)
def test_a_broken_file_is_reported_with_its_location(
    table: Mapping[str, Any], expected: str
) -> None:
    """The error has the file, line and closest spelling, and does not stop the node from
    starting."""
    found = assemble(HooksConfig(), [], [file("/d/a.toml", table)])
    assert expected in str(found.problems[0])
    assert found.fatal == ()


def test_the_good_handlers_of_a_broken_file_run() -> None:
    """Only the invalid handler is left out, and it is reported by name."""
    rows = [{**SHELL, "name": "good"}, {**SHELL, "name": "bad", "priority": -1}]
    found = assemble(HooksConfig(), [], [file("/d/a.toml", {"handlers": rows})])
    assert names(found) == ["good"]
    assert [problem.name for problem in found.problems] == ["bad"]


@pytest.mark.parametrize(
    ("functions", "name", "expected"),
    [
        ([], "h", 'no loaded module registers a function "f"'),
        ([function("audit")], "h", '(did you mean "audit"?)'),
        ([function("f"), function("g")], "g", "has no pattern"),
        ([function("f"), function("g", "hooks.kv.wrote")], "g", "pattern: no event type matches"),
        ([function("f"), function("g", ">", priority=-1)], "g", "priority: expected an integer"),
        ([function("f"), function("g", ">", no=1)], "g", "no: @hook has no such option"),
        ([function("f"), function("h", ">")], "h", 'duplicate handler name "h"'),
        (
            [function("f"), function("g", ">", after="audti"), function("audit", ">")],
            "g",
            '"audti" to wait for (did you mean "audit"?)',
        ),
    ],
)
def test_an_invalid_handler_is_left_out_and_reported(
    functions: list[RegisteredFunction], name: str, expected: str
) -> None:
    """The problem is reported under the handler's name, and is not fatal."""
    wanted = "auidt" if [each.handler_id for each in functions] == ["audit"] else "f"
    found = assemble(config({**PYTHON, "name": "h", "handler_id": wanted}), functions)
    reported = [str(problem) for problem in found.problems if problem.name == name]
    assert len(reported) == 1
    assert expected in reported[0]
    assert found.fatal == ()


def test_a_missing_required_function_is_reported_with_its_cause() -> None:
    """A module that fails to load is fatal only if its function is required."""
    row = {**PYTHON, "name": "h", "handler_id": "f"}
    unread = [LoadProblem(name="m", text="ValueError: no")]
    found = assemble(config({**row, "required": True}, modules=["m"]), [], problems=unread)
    assert [str(problem) for problem in found.fatal] == [
        "m: ValueError: no", 'h: no loaded module registers a function "f"',
    ]  # fmt: skip
    assert assemble(config(row, modules=["m"]), [], problems=unread).fatal == ()


def test_a_handler_without_its_code_keeps_its_definition() -> None:
    """The policy can still be registered, so nodes that have the code can run the handler."""
    found = assemble(config({**PYTHON, "name": "h", "handler_id": "f"}), [])
    (problem,) = found.problems
    assert problem.handler is not None
    assert problem.handler.name == "h"
    assert problem.path == ("hooks", "handlers", 0, "handler_id")


def test_the_first_of_two_handlers_with_the_same_name_runs() -> None:
    """The error for the second handler says where the first is defined."""
    first = file("/d/a.toml", {"handlers": [{**SHELL, "name": "x", "priority": 1}]})
    second = file("/d/b.toml", {"handlers": [{**SHELL, "name": "x", "priority": 2}]})
    found = assemble(HooksConfig(), [], [first, second])
    assert [handler.priority for handler in found.handlers] == [1]
    (problem,) = found.problems
    assert str(problem) == ('/d/b.toml:1: duplicate handler name "x"; the first is in /d/a.toml:1')
    assert problem.handler is None, "it would be registered as the first handler's policy"


@pytest.mark.parametrize(("section", "row"), [({"required": True}, {}), ({}, {"required": True})])
def test_required_handlers_must_load(section: dict[str, Any], row: dict[str, Any]) -> None:
    """`required` applies to the section or to one handler, and covers both functions and tables."""
    handler = {**PYTHON, "name": "h", "handler_id": "f", **row}
    found = assemble(config(handler, **section), [])
    assert found.fatal == found.problems != ()
    broken = file("/d/a.toml", {"handlers": [{**SHELL, "priority": -1, **row}]})
    assert len(assemble(config(**section), [], [broken]).fatal) == 1
    decorated = function("g", ">", priority=-1, **row)
    assert len(assemble(config(**section), [decorated]).fatal) == 1


def test_load_problems_point_to_their_configuration_key() -> None:
    """Each problem has the path of a key in the configuration file."""
    here = config(modules=["m"], directory="/d", entry_points=True)
    reported = [
        LoadProblem(name=name, text="broken")
        for name in ("m", "/d/a.py", "entry point p", "Python code")
    ]
    found = assemble(here, [], problems=reported)
    assert [str(as_problem(problem)) for problem in found.problems] == [
        "hooks.modules.m: broken",
        "hooks.directory.a.py: broken",
        "hooks.entry_points.p: broken",
        "hooks: broken",
    ]


def test_a_handler_that_publish_topics_silences_is_left_out() -> None:
    """A handler in the directory that would never run is reported like any other error."""
    table = {"handlers": [{**SHELL, "name": "h"}]}
    found = assemble(config(publish_topics=["hooks.cluster.>"]), [], [file("/d/a.toml", table)])
    assert names(found) == []
    assert "would never run" in str(found.problems[0])


def test_too_many_handlers_are_left_out() -> None:
    """The handlers up to the limit still run."""
    functions = [function(f"f{number}", ">") for number in range(4)]
    found = assemble(HooksConfig(), functions, limits=HookLimits(handlers_max=3))
    assert names(found) == ["f0", "f1", "f2"]
    assert "too many handlers; the limit is 3" in str(found.problems[0])


def test_cycles_of_after_are_left_out_entirely() -> None:
    """No handler in a cycle could start. One that only waits for such a handler still runs."""
    functions = [
        function("a", ">", after="b"),
        function("b", ">", after=["d", "c"]),
        function("c", ">", after="a"),
        function("d", ">"),
        function("e", ">", after="a"),
    ]
    found = assemble(HooksConfig(), functions)
    assert names(found) == ["d", "e"]
    assert [problem.name for problem in found.problems] == ["a", "b", "c"]
    assert "a after b after c after a" in str(found.problems[0])


def test_a_name_that_may_not_have_loaded_is_not_called_unknown() -> None:
    """A broken module might have registered the name."""
    functions = [function("a", ">", after="of_the_broken_module")]
    found = assemble(HooksConfig(), functions, problems=[LoadProblem(name="m", text="broken")])
    assert names(found) == ["a"]
    found = assemble(HooksConfig(), functions)
    assert names(found) == []


@pytest.mark.parametrize(
    ("waits", "rings"),
    [
        ({"a": [], "b": ["a"], "c": ["a", "b"]}, []),
        ({"a": ["b"], "b": ["a"]}, [("a", "b")]),
        ({"a": ["x"], "b": ["c"], "c": ["d"], "d": ["b", "a"]}, [("b", "c", "d")]),
        ({"a": ["b"], "b": ["a"], "c": ["d"], "d": ["c"]}, [("a", "b"), ("c", "d")]),
        ({"a": ["b", "c"], "b": ["d"], "c": ["d"], "d": []}, []),
    ],
)
def test_cycles_are_found(waits: dict[str, list[str]], rings: list[tuple[str, ...]]) -> None:
    """Each cycle is found once, and two paths to the same handler are not a cycle."""
    functions = [function(name, ">", after=after) if after else function(name, ">")
                 for name, after in waits.items()]  # fmt: skip
    reported = LoadProblem(name="m", text="")  # suppresses errors for unknown names
    everything = [
        handler
        for name in waits
        for handler in assemble(
            HooksConfig(), [f for f in functions if f.handler_id == name], problems=[reported]
        ).handlers
    ]
    assert cycles_of_after(everything) == rings
