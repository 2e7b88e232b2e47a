"""Check the examples of all guides, and follow their `console` blocks on a real node.

Python must compile, and its imports from Tremula must exist. TOML must parse, and the command
line's parser must accept each `cluster` command.

The `console` blocks of a guide form one session on a new node. Use `sh` for what cannot run there.

- A block after "Save this as `FILE`" or "Add this to `FILE`" is appended to that file before the
  node starts. `hooks.toml` and `node.toml` become part of the node's configuration.
- `cluster` runs in this process, `tremula-worker` in the background, and anything else in a shell.
- Output is compared as in runbooks (see `matches`), but a line that is only a number is exact.
  Commands that only read are polled, because hooks and jobs run in the background.
- A command must succeed, unless the page shows `error:`, or has the comment "Exits with 1".
- After the output "revision 12" or "job 12", the argument `12` stands for the real number.

The last release's guides are checked too, because their programs must keep working.
With `-s`, pytest prints the real output of each command.
"""

import ast
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
import typer.main
from typer.core import TyperGroup

from cluster.cli.app import app
from cluster.cli.console.output import Output
from tests.harness.cli_node import run, running_node
from tests.harness.paths import ROOT
from tests.harness.previous_release import released_pages
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tests.runbooks.runbook import Step, matches, parse_steps
from tremula import open_client

GUIDES = {page.stem: page.read_text() for page in sorted((ROOT / "docs/guides").glob("*.md"))}
RELEASED = {
    f"released-{Path(path).stem}": text for path, text in released_pages("docs/guides").items()
}
# The changelog's step for a hook that relies on dead letters.
RELEASED["released-hook-failures"] = RELEASED["released-hook-failures"].replace(
    '@hook("parcels.packed")', '@hook("parcels.packed", max_attempts=4)'
)
PAGES = {**GUIDES, **RELEASED, "tutorial": (ROOT / "docs/tutorial.md").read_text()}
PACKAGES = ("tremula", "cluster", "hooks", "pubsub", "simulation")
READS = re.compile(
    r"cat |cluster \w+ (get|list|info|show|status|history|explain|story|map|timers|deliveries)\b"
)

_BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
_FILE = re.compile(
    r"\b(?:[Ss]ave\s[^`.]*\bas|[Aa]dd\s[^`.]*\bto)\s`([\w./-]+\.\w+)`"
    r".*\n(?:.+\n)*"  # the rest of the paragraph
    r"\n```(?!console)\w*\n((?s:.*?))```"
)
_CLUSTER = re.compile(r"(?:^ *(?:\w+=[^\s(]+ )*|\| |&& |\$\()cluster (.+)", re.MULTILINE)
_ID = re.compile(r"\b(?:revision|job) (\d+)")


def blocks(page: str, language: str) -> list[str]:
    return [dedent(text) for _, kind, text in _BLOCK.findall(PAGES[page]) if kind == language]


def first_command(line: str) -> list[str]:
    """Return the words of a shell line, up to a pipe, a redirection or another operator."""
    words = shlex.shlex(line, posix=True, punctuation_chars=True)
    words.whitespace_split = True
    operators = {"|", "||", "&", "&&", ";", ")", "<", "<<", ">", ">>"}
    return list(takewhile(lambda word: word not in operators, words))


def cluster_commands(page: str) -> Iterator[list[str]]:
    """Yield the arguments of each `cluster` command."""
    for script in (*blocks(page, "sh"), *(step.command for step in parse_steps(PAGES[page]))):
        yield from map(first_command, _CLUSTER.findall(script.replace("\\\n", "")))


def parse(arguments: list[str]) -> None:
    """Raise the usage error of a command, if it has one, without running it."""
    command: Any = typer.main.get_group(app)
    rest = arguments
    while isinstance(command, TyperGroup) and not rest[0].startswith("-"):
        _, command, rest = command.resolve_command(typer.Context(command), rest)
    if rest not in (["--help"], ["--version"]):
        command.make_context("cluster", rest)


@pytest.mark.parametrize("page", PAGES)
def test_the_examples_are_valid(page: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Renaming a public name, a command or an option requires updating the guides."""
    for block in blocks(page, "python"):
        compile(block, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        for node in ast.walk(ast.parse(block)):
            if isinstance(node, ast.Import | ast.ImportFrom):
                statement = ast.unparse(node)
                module = statement.split()[1]
                # Importing tremula.django needs the settings of a project.
                if module.split(".")[0] in PACKAGES and not module.startswith("tremula.django"):
                    exec(statement, {})
    for block in blocks(page, "toml"):
        tomllib.loads(block)
    for name, value in re.findall(r"export (\w+_URL)=(\S+)", PAGES[page]):
        monkeypatch.setenv(name, value)  # It stands for a required option.
    for arguments in cluster_commands(page):
        parse(arguments)


@pytest.mark.parametrize("line", ["kv fetch a", "kv get", "kv get a --loud", "dlq show a b"])
def test_a_wrong_command_is_found(line: str) -> None:
    """The check covers verbs, missing arguments, options and types."""
    with pytest.raises(typer.TyperException):
        parse(line.split())


class Session:
    """Runs the commands of one guide in the current directory, and checks their output."""

    def __init__(self, endpoint: str, workers: ExitStack) -> None:
        self._endpoint = endpoint
        self._workers = workers
        self._real_ids: dict[str, str] = {}  # by the number that the page shows
        self._output = ""  # of the last command

    def follow(self, step: Step) -> None:
        if step.command.startswith("tremula-worker "):
            self._start_worker(step)
        elif READS.match(step.command):
            until_sync(lambda: self._is_as_shown(step), lambda: f"{step}, got\n{self._output}")
        else:
            assert self._is_as_shown(step), f"{step}, got\n{self._output}"
            shown_ids = _ID.findall("\n".join(step.output))
            self._real_ids.update(zip(shown_ids, _ID.findall(self._output), strict=False))
        print(f"$ {step.command}\n{self._output}", end="")

    def _start_worker(self, step: Step) -> None:
        arguments = first_command(step.command)[1:]
        worker = WorkerProcess(self._endpoint, Path.cwd(), *SUPERVISED, *arguments)
        self._workers.enter_context(worker)
        until_sync(lambda: matches(step.output, worker.log), str(step))
        self._output = worker.log

    def _is_as_shown(self, step: Step) -> bool:
        code, self._output = self._run(step.command.replace("\\\n", ""))
        shows_error = any(line.startswith("error:") for line in step.output)
        is_expected_code = code != 0 if shows_error else code == step.exit_code
        has_numbers = set(filter(str.isdigit, step.output)) <= set(self._output.split())
        return is_expected_code and has_numbers and matches(step.output, self._output)

    def _run(self, command: str) -> tuple[int, str]:
        """Return the exit code and the output."""
        words = shlex.split(command)
        if words[0] == "cluster" and words == first_command(command):
            arguments = [self._real_ids.get(word, word) for word in words[1:]]
            result = run(*arguments, environment={"COLUMNS": "100"})
            return result.code, result.out + result.err
        shell = subprocess.run(
            ["sh", "-c", command], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        return shell.returncode, shell.stdout + shell.stderr


def save_files(page: str, folder: Path) -> str:
    """Create the files that a page asks its reader to save, and return the node's settings."""
    files: dict[str, str] = {}
    for name, text in _FILE.findall(PAGES[page]):
        files[name] = files.get(name, "") + text
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return files.get("node.toml", "") + files.get("hooks.toml", "")


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Print tables as the reader sees them. In a pipe, their columns have another order."""
    initialize = Output.__init__

    def as_on_a_terminal(output: Output, *, as_json: bool) -> None:
        initialize(output, as_json=as_json)
        output.is_interactive = not as_json

    monkeypatch.setattr(Output, "__init__", as_on_a_terminal)


def has_other_examples(released: str) -> bool:
    """Check whether a guide of the last release has a session that today's does not repeat."""
    current = GUIDES.get(released.removeprefix("released-"), "")
    examples = [block for block in _BLOCK.findall(PAGES[released]) if block[1] != "sh"]
    return examples != [block for block in _BLOCK.findall(current) if block[1] != "sh"]


SESSIONS = [
    page for page in (*GUIDES, *filter(has_other_examples, RELEASED)) if blocks(page, "console")
]


@pytest.mark.slow
@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize("page", SESSIONS)
def test_the_session_works(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each command prints what the guide shows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    if page in RELEASED:
        monkeypatch.setenv("TREMULA_DEFAULTS", "0.9")  # as those guides assume
    monkeypatch.setenv("TREMULA_TIMEOUT", f"{TIMEOUT_S:g}s")
    with running_node(tmp_path, save_files(page, tmp_path)) as endpoint, ExitStack() as workers:
        monkeypatch.setenv("TREMULA_ENDPOINTS", endpoint)
        with open_client() as client:
            until_sync(lambda: all(handler["registered"] for handler in client.hooks.list()))
        session = Session(endpoint, workers)
        for step in parse_steps(PAGES[page]):
            session.follow(step)
