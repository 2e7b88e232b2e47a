"""Commands that need no cluster, and behaviour common to all commands."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.cli.console.outcome import Exit, failure_of
from cluster.cli.console.output import Brief, Output, cell, readable, value_fields
from cluster.cli.framework import dev_file
from cluster.cli.framework.dev_file import DevCluster
from cluster.cli.hooks import CLUSTER_COUNTERS, LOCAL_COUNTERS, sum_metrics
from cluster.core.security.certs import read_info
from tests.harness.cli_node import all_commands, run
from tremula.errors import (
    REGISTRY,
    ConnectionLost,
    OutcomeUnknown,
    Rejected,
    TremulaError,
    field_names,
)


@pytest.mark.slow
def test_every_command_has_help_and_json() -> None:
    """Every command has a help text, and every command with a result has --json."""
    for name, command in all_commands().items():
        assert command.help, name
        options = {option for parameter in command.params for option in parameter.opts}
        assert "--json" in options or name == "cluster node start", name


def test_no_cluster_is_a_usage_error_that_says_how_to_get_one(tmp_path: Path) -> None:
    """Without endpoints or a dev cluster, a command exits with 2 and a hint."""
    refused = run("kv", "get", "x", environment={"XDG_STATE_HOME": str(tmp_path)})
    assert refused.code == 2
    assert "`cluster dev`" in refused.err
    assert "TREMULA_ENDPOINTS" in refused.err


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("kv", "get", "x", "--endpoints", "nowhere"), "expected host:port, like nowhere:7470"),
        (("kv", "put", "x", "--endpoints", "a:1"), "specify either a value"),
        (("kv", "gte", "x"), "Did you mean 'get'"),
        (("kv", "put", "level", "-1"), "last, after --"),
        (("kv", "put", "x", "y", "--ttl", "5"), "a duration like 90s"),
        (("certs", "issue", "a"), "a node needs --host"),
        (("certs", "issue", "a", "--client", "--host", "b"), "--host is not allowed"),
        (("status", "--endpoints", "a:1", "--key-file", "k"), "require --ca"),
    ],
)
def test_usage_errors_are_exit_code_2(arguments: tuple[str, ...], reason: str) -> None:
    """Invalid arguments are rejected before anything is sent."""
    refused = run(*arguments)
    assert refused.code == 2
    assert reason in refused.err


def _sample(error: type[TremulaError]) -> TremulaError:
    """Build an error with a value in every field."""
    return error(*[1 if name.endswith(("_bytes", "_ms")) else "1" for name in field_names(error)])


def test_exit_codes_reflect_the_outcome() -> None:
    """Every error has an exit code: unknown outcomes 3, unavailable 4, other definite ones 1."""
    for kind, error in REGISTRY.items():
        failure = failure_of(_sample(error))
        assert failure is not None
        assert (failure.code is Exit.UNKNOWN_OUTCOME) == issubclass(error, OutcomeUnknown), kind
    rejected = failure_of(Rejected("revision_mismatch", "x"))
    lost = failure_of(ConnectionLost())
    assert rejected is not None
    assert lost is not None
    assert (rejected.code, lost.code) == (1, 3)
    assert "Check before you retry" in lost.hint


def test_certificates_from_the_command_line(tmp_path: Path) -> None:
    """`certs init` and `certs issue` print the files that they write. A second init fails."""
    made = run("certs", "init", str(tmp_path), "--json")
    assert Path(made.json["certificate"]).exists()
    issued = run("certs", "issue", "a", "--host", "127.0.0.1", "--dir", str(tmp_path), "--json")
    assert Path(issued.json["key"]).stat().st_mode & 0o777 == 0o600
    again = run("certs", "init", str(tmp_path))
    assert (again.code, "already exists" in again.err) == (2, True)


def test_certs_issue_accepts_ports_and_lists_of_hosts(tmp_path: Path) -> None:
    """An invalid host is rejected, and no file is created."""
    run("certs", "init", str(tmp_path))
    hosts = ("--host", "10.0.0.1:7471, [::1]:7471", "--host", "a.example")
    assert run("certs", "issue", "a", *hosts, "--dir", str(tmp_path)).code == 0
    assert read_info(tmp_path / "a.crt").hosts == ("a", "10.0.0.1", "::1", "a.example")
    for host in ("https://b.example", " ", ""):
        refused = run("certs", "issue", "b", "--host", host, "--dir", str(tmp_path))
        assert (refused.code, "host name" in refused.err) == (2, True)
    assert not list(tmp_path.glob("b.*"))


def test_config_check_tries_the_certificate(tmp_path: Path) -> None:
    """With --files, a certificate that other nodes would reject is reported."""
    run("certs", "init", str(tmp_path))
    run("certs", "issue", "b", "--host", "127.0.0.1", "--dir", str(tmp_path))
    file = tmp_path / "node.toml"
    file.write_text(
        '[node]\nname = "a"\ndata_dir = "d"\n[cluster]\njoin = ["127.0.0.1:1"]\n'
        '[tls]\nca = "ca.crt"\ncertificate = "b.crt"\nkey = "b.key"\n'
    )
    problems = run("config", "check", str(file), "--files", "--json").json["problems"]
    assert len(problems) == 2
    assert "other nodes expect the common name 'a'" in problems[0]


def test_config_check_lists_all_problems(tmp_path: Path) -> None:
    """It exits with 2. With --files it also checks referenced files."""
    file = tmp_path / "node.toml"
    file.write_text('[node]\nname = "a"\ndata_dri = "d"\n[raft]\nheartbeat = "x"\n')
    refused = run("config", "check", str(file))
    assert (refused.code, len(refused.out.splitlines())) == (2, 3)
    file.write_text(
        '[node]\nname = "a"\ndata_dir = "d"\n[[hooks.handlers]]\nname = "h"\n'
        'pattern = "hooks.>"\ntype = "shell"\ncommand = "no-such-program"\n[gateway]\n'
        '[[webhooks.incoming]]\npath = "/a"\nsender = "hmac"\ntopic = "a"\nsecret_file = "a.key"\n'
    )
    assert run("config", "check", str(file)).code == 0
    missing = run("config", "check", str(file), "--files", "--json")
    assert missing.code == 2
    assert missing.json["problems"] == [
        f"{file}: handler h: command no-such-program does not exist or is not executable"
        " in PATH=/usr/local/bin:/usr/bin:/bin",
        f"{file}: webhooks at /a: there is no file {tmp_path}/a.key",
    ]


@pytest.mark.slow
def test_config_check_validates_the_hooks_directory(tmp_path: Path) -> None:
    """With --files, handlers and modules in hooks.d that would not load are reported."""
    file, folder = tmp_path / "node.toml", tmp_path / "hooks.d"
    folder.mkdir()
    file.write_text('[node]\nname = "a"\ndata_dir = "d"\n[hooks]\ndirectory = "hooks.d"\n')
    handler = '[[handlers]]\npattern = "x"\ntype = "shell"\ncommand = "no-such-program"\n'
    (folder / "a.toml").write_text(handler)
    (folder / "b.toml").write_text(handler.replace("pattern", "patern"))
    (folder / "c.py").write_text("1 / 0")
    assert run("config", "check", str(file)).code == 0
    problems = run("config", "check", str(file), "--files", "--json").json["problems"]
    assert [problem.replace(f"{tmp_path}/", "").partition(": ")[0] for problem in problems] == [
        "node.toml:5", "hooks.d/b.toml:2", "hooks.d/b.toml:1", "node.toml",
    ]  # fmt: skip
    assert "patern" in problems[1]
    assert "handler a: command no-such-program" in problems[-1]


def test_a_user_without_a_home_has_no_dev_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading finds no cluster, and writing raises an error."""

    def homeless() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", homeless)
    path = dev_file.dev_file_path({})
    assert dev_file.read_dev_file(path) is None
    cluster = DevCluster(pid=1, data="", endpoints=[], http=[])
    with pytest.raises(OSError, match="dev"):
        dev_file.write_dev_file(path, cluster)


def test_the_dev_file_is_ignored_after_its_process_exits(tmp_path: Path) -> None:
    """Commands find a running dev cluster, and ignore one that has exited."""
    path = dev_file.dev_file_path({"XDG_STATE_HOME": str(tmp_path)})
    own = DevCluster(pid=os.getpid(), data="d", endpoints=["127.0.0.1:1"], http=[])
    assert dev_file.read_dev_file(path) is None
    dev_file.write_dev_file(path, own)
    assert dev_file.read_dev_file(path) == own
    dev_file.remove_dev_file(path, own.pid + 1)
    assert path.exists()
    dev_file.remove_dev_file(path, own.pid)
    assert not path.exists()
    path.write_text(json.dumps({"pid": 2**22 + 1, "data": "d", "endpoints": [], "http": []}))
    assert dev_file.read_dev_file(path) is None
    path.write_text("not json")
    assert dev_file.read_dev_file(path) is None


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "-"),
        (True, "yes"),
        (1.5, "1.5"),
        (0.0004, "0"),
        ([], "-"),
        (["a", "b"], "a, b"),
        ("a\x1b[31m\n", "a\\u001b[31m\\n"),
        (b"\xff\xff", "(2 bytes)"),
        ([1, [[], ("a", None)], [""], ""], "1, -, a, -, -, "),
    ],
)
def test_cells_are_readable_and_harmless(value: object, text: str) -> None:
    """Any value is shown as one printable line."""
    assert cell(value) == text


def test_tables_are_truncated_only_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pipe gets whole values on one line; a terminal gets their beginning."""
    text, value = "it failed\n" + "x" * 300, b"y" * 300
    rows = [("key", Brief(text), Brief(value, 60), value, [value])]
    out = Output(as_json=False)
    out.table(("key", "error", "value", "other", "list"), rows)
    whole = "it failed\\n" + "x" * 300
    line = "\t".join(["key", whole, *["y" * 300] * 3])
    assert capsys.readouterr().out.splitlines()[1] == line
    out.is_interactive = True
    monkeypatch.setenv("NO_COLOR", "1")
    out.table(("key", "error"), [row[:2] for row in rows])
    assert capsys.readouterr().out.split() == ["key", "error", "key", "it", "failed…"]
    assert cell(Brief(value, 60)) == "y" * 60 + "… (300 bytes)"
    assert cell(Brief("z" * 101)) == "z" * 100 + "…"
    assert [cell(Brief(None)), cell(Brief(""))] == ["-", ""]


def test_a_terminal_gets_the_columns_that_fit(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Important columns come first, and a long key shifts only its own row."""
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setenv("NO_COLOR", "1")
    out = Output(as_json=False)
    out.is_interactive = True
    key = "k" * 60
    rows = [(1, "a" * 20, key), (23, "b", "k")]
    out.table(("count", "kind", "key"), rows, first=("key", "count"), wide=False)
    shown = capsys.readouterr()
    assert shown.out.splitlines() == ["key  count", f"{key}      1", "k       23"]
    assert shown.err == "--wide also shows: kind\n"
    out.table(("count", "kind", "key"), rows, first=("key", "count"), wide=True)
    assert capsys.readouterr().out.splitlines()[0] == "key  count  kind"


def test_long_values_are_truncated_in_tables_but_not_in_json() -> None:
    """A table shows the beginning of a long value and its size; JSON has all of it."""
    assert readable(b"x" * 300, characters_max=10) == "xxxxxxxxxx… (300 bytes)"
    assert value_fields(b"x" * 300) == {"value": "x" * 300}


def test_metrics_of_handlers_are_summed_over_nodes() -> None:
    """Attempts are summed, and cluster counters come from the newest response."""

    def row(completed: int, attempts: int) -> dict[str, object]:
        local = {**dict.fromkeys(LOCAL_COUNTERS, 0), "attempts": attempts, "succeeded": attempts,
                 "duration_ms_total": 10 * attempts}  # fmt: skip
        return {"handler": "h", **dict.fromkeys(CLUSTER_COUNTERS, completed), "local": local}

    idle = {"handler": "h", **dict.fromkeys(CLUSTER_COUNTERS, 7), "local": None}
    (total,) = sum_metrics([[row(7, 3)], [row(6, 4)], [idle]])
    assert (total["completed"], total["attempts"], total["average_ms"]) == (7, 7, 10.0)


@pytest.mark.slow
def test_an_output_is_utf_8_in_any_locale(tmp_path: Path) -> None:
    """An export can be read on a machine with another locale."""
    file = tmp_path / "Zoë.toml"
    file.write_text("")
    ran = subprocess.run(
        [sys.executable, "-m", "cluster.cli", "hook", "validate", str(file)],
        capture_output=True,
        env=os.environ | {"PYTHONIOENCODING": "latin-1"},
        check=True,
    )
    assert str(file) in ran.stdout.decode()


@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no device that is full")
def test_a_full_output_device_is_reported_without_a_traceback() -> None:
    """The request may have succeeded although its result could not be written."""
    with open("/dev/full", "w") as full:
        ran = subprocess.run(
            [sys.executable, "-m", "cluster.cli", "hook", "events"],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
        )
    assert (ran.returncode, ran.stderr) == (3, "error: cannot write: No space left on device\n")
