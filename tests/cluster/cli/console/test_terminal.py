"""No control character that a client has stored reaches a terminal. Pipes get the exact bytes."""

import io
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.cli.console.output import Output
from cluster.core.system.logs import NodeLog
from cluster.core.system.terminal import escape, escape_line, protect_streams
from tests.cluster.cli.console.pseudo_terminal import (
    controls_in,
    on_terminal,
    run_on_terminal,
)
from tests.harness.cli_node import all_commands, run, running_node
from tests.harness.paths import ROOT
from tests.harness.servers.receiver import responding, running_receiver
from tremula.client import blocking

EVIL = "\x9b2J\x1b]0;x\x07\x1b[5A\x7f\u202e\u2066\x08\r[/b]"
ESCAPED = "\\u009b2J"
CONFIG = """
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]

[[hooks.handlers]]
name = "fails"
type = "shell"
pattern = "evil"
command = ["sh", "-c", 'echo "$TREMULA_HOOK_KEY" >&2; exit 1']
max_attempts = 1
"""
SERVERS = ("dev", "gateway", "bench", "job work", "kv watch", "sub", "request listen")
"""Commands that run until they are stopped."""


@pytest.fixture
def endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Start a node, and let commands find it."""
    with running_node(tmp_path, CONFIG) as address:
        monkeypatch.setenv("TREMULA_ENDPOINTS", address)
        monkeypatch.setenv("COLUMNS", "300")
        monkeypatch.chdir(tmp_path)
        yield address


def store_hostile_data(endpoint: str, url: str) -> list[str]:
    """Put control characters wherever a client can, and return the commands that show them."""
    with blocking.open_client(endpoint) as client:
        client.put(EVIL, EVIL.encode())
        client.put("binary", b"\x9b\xff" + EVIL.encode())
        for _ in range(2):  # `group consume` takes one in each format
            event = client.publish("evil", EVIL, key=EVIL, headers={EVIL: EVIL})
        client.publish_later("later", EVIL, key=EVIL, delay="1h")
        request = client.emit("question", EVIL, key=EVIL, reply_within="1m")
        client.respond(request, EVIL.encode())
        client.wait_handled("fails", event)
        dead = client.submit("q", "name", EVIL, key=EVIL, tenant=EVIL, max_attempts=1).id
        done = client.submit("results", "name", EVIL).id
        with client.jobs("q") as jobs:
            job = next(jobs)
            job.progress(1, EVIL)
            job.fail(EVIL)
        with client.jobs("results") as jobs:
            next(jobs).complete(EVIL)
    for arguments in (
        ("schedule", "add", "s", "0 0 1 1 *", "--put", EVIL, "--payload", EVIL),
        ("veto", "set", "v", "false", "--keys", "no/", "--reason", EVIL),
        ("webhook", "create", url, "--events", "nothing", "--name", "w"),
        ("webhook", "disable", "ep_w", "--reason", EVIL),
        ("hook", "disable", "fails", "--reason", EVIL),
        ("hook", "capture", "set", EVIL, "full"),
        ("role", "set", "r", "--grant", f"keys.read:{EVIL}"),
        ("group", "create", "g", "evil", "--from", "earliest"),
    ):
        assert (ran := run(*arguments)).code == 0, ran.err
    return [
        "kv get binary", "kv get binary --raw", "kv list", "kv export", "kv put no/1 v",
        "kv watch --from earliest --count 1", "sub evil --from earliest --count 1",
        f"request wait {request}", "delayed list", "job list q --wide", f"job show q {dead}",
        f"job wait q {dead}", f"job wait results {done}", "schedule show s", "hook info fails",
        f"hook explain {event}", "hook history fails --wide", "hook capture list",
        "hook test fails --against ..", "webhook show ep_w", "webhook test ep_w", "veto show v",
        "group consume g --count 1", "dlq list hook.fails --wide", f"dlq show hook.fails {event}",
        f"dlq show hook.fails {event} --raw", "dlq export hook.fails", f"dlq show job.q {dead}",
        "event query --all", f"event get {event}", f"event trace {event}", "role list",
    ]  # fmt: skip


@pytest.mark.slow
def test_stored_control_characters_are_shown_escaped(endpoint: str) -> None:
    """This holds for text and JSON, on standard output and standard error."""
    with running_receiver(responding(422, EVIL.encode())) as receiver:
        for command in store_hostile_data(endpoint, receiver.url):
            assert ESCAPED in run_on_terminal(*command.split()), command
            run_on_terminal(*command.split(), "--json")
    assert json.loads(run_on_terminal("kv", "get", EVIL, "--json"))["value"] == EVIL


@pytest.mark.slow
def test_no_command_echoes_control_characters_from_its_arguments(endpoint: str) -> None:
    """This includes the messages of the argument parser."""
    for name, command in all_commands().items():
        words = name.split()[1:]
        if " ".join(words) not in SERVERS:
            arguments = [EVIL for each in command.params if each.param_type_name == "argument"]
            run_on_terminal(*words, *arguments)
        assert ESCAPED in run_on_terminal(*words, f"--{EVIL}").replace("\\x9b", "\\u009b")


@pytest.mark.slow
def test_pipes_get_values_tables_and_json_unchanged(endpoint: str) -> None:
    """Programs need the exact bytes. The same command escapes its output on a terminal."""
    run("kv", "put", "k", EVIL)
    get = [sys.executable, "-m", "cluster.cli", "kv", "get", "k", "--raw"]
    assert subprocess.check_output(get, cwd=ROOT) == EVIL.encode()
    assert on_terminal(lambda out: subprocess.run(get, cwd=ROOT, stdout=out)) == escape(EVIL)
    in_json = json.dumps(EVIL, ensure_ascii=False)
    assert in_json in run("kv", "get", "k", "--json").out
    assert in_json in run("kv", "export").out
    assert in_json[1:-1] in run("kv", "list").out


def test_an_event_line_marks_a_truncated_value(endpoint: str) -> None:
    """An ellipsis shows that the payload continues."""
    run("pub", "long", "é" * 121)
    assert f"payload={'é' * 120}… " in run_on_terminal(
        "sub", "long", "--from", "earliest", "--count", "1"
    )


def test_progress_is_neither_markup_nor_escape_sequences(monkeypatch: pytest.MonkeyPatch) -> None:
    """The display itself still draws on the terminal."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "300")

    def progress(terminal: io.TextIOWrapper) -> None:
        with redirect_stderr(terminal):
            protect_streams()
            with Output(as_json=False).progress(EVIL) as update:
                update(EVIL)

    text = on_terminal(progress)
    assert f"{escape(EVIL)}: {escape(EVIL)}" in text
    assert "\x1b[?25h" in text


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_a_log_entry_is_one_harmless_line(log_format: str) -> None:
    """Messages and field names are escaped as well as values, since handlers choose them."""
    stream, text = io.StringIO(), f"{EVIL}\nforged"
    log = NodeLog(stream, node="a", level="info", format=log_format, wall_ms=lambda: 0)
    log.info(text, **{text: text})
    assert controls_in(stream.getvalue()) == set()
    assert stream.getvalue().count("\n") == 1


@pytest.mark.slow
@given(st.text(st.characters(max_codepoint=0x2100)))
def test_escaped_json_keeps_its_value(text: str) -> None:
    """Escaping removes control characters, and leaves printable text unchanged."""
    assert controls_in(escape(text)) == set()
    assert json.loads(escape_line(json.dumps(text, ensure_ascii=False))) == text
    assert escape(text) == text or not text.isprintable()


@pytest.mark.slow
def test_only_listed_modules_bypass_the_filter() -> None:
    """Everything else prints through `sys.stdout` and `sys.stderr`, and does not replace them."""
    bypasses = re.compile(
        r"unfiltered|sys\.__std|/dev/(tty|stdout|stderr)|os\.write\(|\bConsole\(|typer\.(style|secho)"
        r"|setattr\(sys|sys\.std(out|err) ="
    )
    sources = (path for path in ROOT.glob("cluster/**/*.py") if bypasses.search(path.read_text()))
    assert {path.relative_to(ROOT).as_posix() for path in sources} == {
        "cluster/core/system/terminal.py",
        "cluster/cli/console/output.py",
        "cluster/cli/backup/create.py",  # writes a backup, and refuses a terminal
        "cluster/cli/__init__.py",  # replaces only a closed stream, with /dev/null
        "cluster/core/node/nonblocking_output.py",  # replaces the streams, and puts the filter back
        "cluster/gateway/__main__.py",  # writes to a pipe of its node
    }
