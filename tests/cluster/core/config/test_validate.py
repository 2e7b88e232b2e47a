"""Tests for `validate_path`, which checks hooks before a node loads them."""

import os
from pathlib import Path

import pytest
import trio

from cluster.core.config.validate import validate_path
from tests.harness.process_state import is_alive
from tests.harness.waiting import until
from tests.hooks.configuration.hook_files import HANDLER, HOOK, write

NODE = '[node]\nname = "a"\ndata_dir = "data"\n'
PYTHON = (
    '[[hooks.handlers]]\nname = "{0}"\npattern = "x"\ntype = "in_process"\nhandler_id = "{0}"\n'
)


def problems_of(path: Path, **environment: str) -> list[str]:
    problems = validate_path(path, {**os.environ, **environment}).problems
    return [str(problem) for problem in problems]


def relative_problems_of(path: Path, **environment: str) -> list[str]:
    problems = problems_of(path, **environment)
    return [problem.replace(f"{path.parent}/", "") for problem in problems]


@pytest.mark.slow
def test_valid_files_have_no_problems(tmp_path: Path) -> None:
    """A node file, a [hooks] file, a directory, a handler file and a module can each be
    validated."""
    folder = tmp_path / "hooks.d"
    folder.mkdir()
    write(folder, a__toml=HANDLER, b__py=HOOK.format(name="of_the_file"))
    write(tmp_path, validated_module__py=HOOK.format(name="noted"))
    hooks = '[hooks]\nmodules = ["validated_module"]\ndirectory = "hooks.d"\n'
    hooks += PYTHON.format("noted")
    write(tmp_path, node__toml=NODE + hooks, hooks__toml=hooks)
    for path in ("node.toml", "hooks.toml", "hooks.d", "hooks.d/a.toml", "hooks.d/b.py"):
        assert relative_problems_of(tmp_path / path) == [], path


@pytest.mark.slow
def test_problems_are_reported_with_line_numbers(tmp_path: Path) -> None:
    """Problems in the configuration file, the hooks directory and the code are reported
    together."""
    folder = tmp_path / "hooks.d"
    folder.mkdir()
    write(folder, a__toml=HANDLER + "priority = -1\n", b__toml=HANDLER, c__py="1 / 0")
    hooks = '[hooks]\nmodules = ["nobody_has_it"]\ndirectory = "hooks.d"\n'
    hooks += '[hooks.shell]\nallow_commands = ["/bin/echo"]\n' + PYTHON.format("missing")
    write(tmp_path, node__toml=NODE + hooks)
    problems = relative_problems_of(tmp_path / "node.toml")
    expected = [
        "node.toml:5: hooks.modules.nobody_has_it: ModuleNotFoundError",
        "node.toml:6: hooks.directory.c.py: ZeroDivisionError",
        "node.toml:13: hooks.handlers[0].handler_id: no loaded module registers",
        "hooks.d/a.toml:5: a: priority: expected an integer",
        'hooks.d/b.toml:1: b: command "true" is not in allow_commands',
    ]
    assert len(problems) == len(expected), problems
    for wanted, found in zip(expected, problems, strict=True):
        assert found.startswith(wanted), found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("none.toml", None, "none.toml: cannot be read: No such file"),
        ("a.toml", "a = = 1", "a.toml:1: is not TOML"),
        ("a.toml", "[hoks]\n", 'a.toml:1: hoks: there is no section [hoks]; did you mean "hooks"?'),
        ("a.toml", "[hooks]\nmodule = []\n", 'unknown key; did you mean "modules"?'),
        ("a.toml", HANDLER.replace("shell", "shel"), 'did you mean "shell"?'),
        ("a.py", "def f(:", "a.py: SyntaxError"),
        ("a.py", "import os\nos._exit(0)", "a.py: the process in which it was imported"),
        ("a.py", "1 / 0", "a.py: ZeroDivisionError: division by zero [line 1 <module>]"),
        ("a.toml", HANDLER + "[x]\n", "a.toml:5: x: unknown key"),
        ("a.py", HOOK.format(name="f").replace("'orders.*'", "'hooks.kv.*', priorty=1"), "priorty"),
        ("a.py", HOOK.format(name="f").replace("orders.*", "hooks.kv.wrote"), "no event type"),
    ],
)
def test_errors_are_found_in_each_kind_of_file(
    tmp_path: Path, name: str, text: str | None, expected: str
) -> None:
    """Each kind of file reports one problem, with its location."""
    if text is not None:
        (tmp_path / name).write_text(text)
    (problem,) = problems_of(tmp_path / name)
    assert expected in problem
    assert problem.count(str(tmp_path)) <= 1


@pytest.mark.slow
def test_references_to_other_files_are_accepted(tmp_path: Path) -> None:
    """A single file may refer to a function, a table or a handler that is defined elsewhere."""
    table = PYTHON.format("elsewhere").replace("hooks.handlers", "handlers") + 'after = "other"\n'
    write(tmp_path, a__toml=table, b__py=HOOK.format(name="f").replace("'orders.*'", ""))
    assert relative_problems_of(tmp_path / "a.toml") == []
    assert relative_problems_of(tmp_path / "b.py") == []


@pytest.mark.slow
def test_a_misspelt_handler_id_gets_a_suggestion(tmp_path: Path) -> None:
    """Within a directory, a near match is treated as a typo and not as a function defined
    elsewhere."""
    table = PYTHON.format("adit").replace("hooks.handlers", "handlers")
    write(tmp_path, a__toml=table, b__py=HOOK.format(name="audit"))
    (problem,) = relative_problems_of(tmp_path)
    assert 'did you mean "audit"?' in problem


@pytest.mark.slow
async def test_a_module_that_never_loads_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The importing process is killed together with its children."""
    note = tmp_path / "child"
    move_on_after = trio.move_on_after

    async def expire(scope: trio.CancelScope) -> None:
        try:
            await until(lambda: note.exists() and note.read_text())
        finally:
            scope.cancel()

    def expire_once_it_hangs(seconds: float, **options: bool) -> trio.CancelScope:
        """On a busy machine, the limit could pass before the interpreter reaches the module."""
        if seconds != 4.321:
            return move_on_after(seconds, **options)
        scope = trio.CancelScope()
        trio.lowlevel.spawn_system_task(expire, scope)
        return scope

    monkeypatch.setattr(trio, "move_on_after", expire_once_it_hangs)
    text = "import subprocess, time\nchild = subprocess.Popen(['sleep', '600'])\n"
    text += f"open({str(note)!r}, 'w').write(str(child.pid))\ntime.sleep(600)\n"
    write(tmp_path, slow__py=text)
    hooks = '[hooks]\nmodules = ["slow"]\n[limits.hooks]\nhost_start_max = "4321ms"\n'
    write(tmp_path, node__toml=NODE + hooks)
    (problem,) = relative_problems_of(tmp_path / "node.toml")
    assert problem.startswith("node.toml:5: hooks.modules.slow: did not load in 4321 ms")
    await until(lambda: not is_alive(int(note.read_text())))


def test_environment_overrides_are_validated(tmp_path: Path) -> None:
    """A key that a variable overrides is checked with that value."""
    write(tmp_path, node__toml=NODE)
    (problem,) = relative_problems_of(tmp_path / "node.toml", TREMULA__HOOKS__DIRECTORY="5")
    assert problem.startswith("environment variable TREMULA__HOOKS__DIRECTORY: hooks.directory")


@pytest.mark.slow
def test_modules_may_shadow_tremula_packages(tmp_path: Path) -> None:
    """User modules named `hooks` or `cluster` can be imported alongside Tremula's own packages."""
    (tmp_path / "hooks").mkdir()
    mine = HOOK.format(name="in_a_folder") + "\nimport cluster\ncluster.CUSTOMERS[0]\n"
    write(tmp_path / "hooks", mine__py=mine, __init____py="from cluster import CUSTOMERS")
    write(tmp_path, cluster__py=HOOK.format(name="in_a_file") + "\nCUSTOMERS = ['anna']\n")
    write(tmp_path, node__toml=NODE + '[hooks]\nmodules = ["hooks.mine", "cluster"]\n')
    validated = validate_path(tmp_path / "node.toml", os.environ)
    assert ([*map(str, validated.problems)], validated.handlers) == (
        [],
        ["in_a_folder", "in_a_file"],
    )


@pytest.mark.slow
def test_a_problem_of_a_function_names_it_once(tmp_path: Path) -> None:
    """The function is identified by its file, and a bad signature is reported before any event
    fails."""
    text = "from tremula import hook\n@hook('x', timout='5s')\ndef slow(context): ...\n"
    text += "@hook('x')\ndef empty(): ...\n"
    write(tmp_path, mine__py=text)
    assert relative_problems_of(tmp_path / "mine.py") == [
        "mine.py: mine.py:empty takes no event: a handler has one argument, the context, or also"
        " the payload",
        'mine.py:slow: timout: @hook has no such option; did you mean "timeout"?',
    ]
    write(tmp_path, mine__py="from tremula import hook\n@hook\ndef bare(context): ...\n")
    assert relative_problems_of(tmp_path / "mine.py") == [
        "mine.py: TypeError: @hook needs its parentheses: @hook() or @hook(PATTERN)"
        " [line 2 <module>]"
    ]


def test_toml_may_have_cr_line_endings(tmp_path: Path) -> None:
    """Both kinds of file load, and a problem has the right line number."""
    file = tmp_path / "a.toml"
    for table in ("schedules", "hooks.schedules"):
        text = f'# A comment\r[[{table}]]\rname = "s"\rput = "k"\rwhen = "*/90 * * * *"\r'
        file.write_text(text)
        found = validate_path(file, {})
        assert (found.problems, found.schedules, '"90m"' in found.warnings[0]) == ([], ["s"], True)
        file.write_text(text + "times = 0\r")
        assert problems_of(file)[0].startswith(f"{file}:6")


def test_a_lookalike_character_is_named(tmp_path: Path) -> None:
    """Text that is copied from a web page often has one."""
    (tmp_path / "a.toml").write_text('include =\xa0"b.toml"')
    assert problems_of(tmp_path / "a.toml")[0].endswith("(found a no-break space)")
