"""`cluster dev` as a user runs it: three processes, found by other commands, stopped cleanly."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

import pytest
import trio

from cluster.cli.console.outcome import Failure
from cluster.cli.dev.nodes import prepare
from cluster.cli.framework.dev_file import DevCluster, dev_file_path, read_dev_file
from tests.harness.paths import ROOT
from tests.harness.processes import live_processes
from tests.harness.waiting import until

CLUSTER = (sys.executable, "-P", "-m", "cluster.cli")
START_S = 120.0
STOP_S = 90.0


def _environment(tmp_path: Path) -> dict[str, str]:
    kept = {name: os.environ[name] for name in ("PATH", "HOME", "PYTHONPATH") if name in os.environ}
    return {**kept, "PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(tmp_path)}


def _run(tmp_path: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*CLUSTER, *arguments],
        env=_environment(tmp_path),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=START_S,
        check=False,
    )


async def _read_running_dev_file(process: trio.Process, note: Path) -> DevCluster | None:
    assert process.poll() is None, "it ended"
    return read_dev_file(note)


async def _output_contains(output: Path, text: str) -> bool:
    return text in _read(output)


def _is_gone(pid: int) -> bool:
    return pid not in live_processes()


async def _page(url: str) -> str | None:
    try:
        with await trio.to_thread.run_sync(urllib.request.urlopen, url) as answer:
            return str(answer.read().decode())
    except urllib.error.URLError:
        return None


def _read(output: Path) -> str:
    return output.read_text()


@pytest.mark.slow
def test_a_missing_hooks_file_is_a_usage_error(tmp_path: Path) -> None:
    """A misspelled --hooks path is a usage error, reported before anything starts."""
    done = _run(tmp_path, "dev", "--data", str(tmp_path / "data"), "--hooks", "nowhere.toml")
    assert (done.returncode, done.stderr) == (
        2, "error: --hooks nowhere.toml: No such file or directory\n",
    )  # fmt: skip


@pytest.mark.slow
def test_a_missing_program_or_unusable_directory_is_a_usage_error(tmp_path: Path) -> None:
    """Both errors are reported in one line before any node starts."""
    done = _run(tmp_path, "dev", "--", "no-such-program")
    assert (done.returncode, done.stderr) == (2, "error: program 'no-such-program' not found\n")
    done = _run(tmp_path, "dev", "--data", "/proc/mine")
    assert (done.returncode, done.stderr) == (2, "error: /proc/mine: No such file or directory\n")


@pytest.mark.slow
def test_an_invalid_hooks_file_changes_nothing(tmp_path: Path) -> None:
    """The error names the file and line.

    Data of an earlier run is kept, even with --fresh, and no new cluster is created.
    """
    bad, data = tmp_path / "bad.toml", tmp_path / "data"
    bad.write_text('[[hooks.handlers]]\nname = "h"\npatern = "x"\n')
    arguments = ("dev", "--data", str(data), "--hooks", str(bad))
    done = _run(tmp_path, *arguments)
    assert done.returncode == 2
    assert f"{bad}:3: hooks.handlers[0].patern: unknown key" in done.stderr
    assert not data.exists()
    data.mkdir()
    for name in "abc":
        (data / f"{name}.toml").write_text(f'[node]\nname = "{name}"\ndata_dir = "{name}"\n')
    bad.write_text('[node]\nlabels = { zone = "a" }\n')
    before = {file.name: file.read_text() for file in data.iterdir()}
    for more in ((), ("--fresh",)):
        done = _run(tmp_path, *arguments, *more)
        assert done.returncode == 2, done.stderr
        assert "node" in done.stderr
        assert {file.name: file.read_text() for file in data.iterdir()} == before


def test_a_new_data_directory_is_ignored_by_git(tmp_path: Path) -> None:
    """A new data directory gets a .gitignore, but an existing directory does not."""
    prepare(tmp_path / "dev", tls=False, hooks=None)
    assert (tmp_path / "dev" / ".gitignore").read_text() == "*\n"
    (tmp_path / "mine").mkdir()
    prepare(tmp_path / "mine", tls=False, hooks=None)
    assert not (tmp_path / "mine" / ".gitignore").exists()


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
def test_a_command_runs_against_a_temporary_tls_cluster(tmp_path: Path) -> None:
    """`cluster dev --tls -- COMMAND` runs the command, stops, and returns its exit code.

    User files named like our packages or Python's do not shadow them.
    """
    for name in ("cluster", "hooks", "queue"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('not this one')")
    put = ("--", *CLUSTER, "kv", "put", "a", "b", "--json")
    done = _run(tmp_path, "dev", "--tls", "--data", str(tmp_path / "data"), *put)
    assert (done.returncode, json.loads(done.stdout)["key"]) == (0, "a"), done.stderr
    # Handler modules are found next to the file that names them.
    folder = tmp_path / "elsewhere"
    folder.mkdir()
    (folder / "mine.py").write_text(
        "from tremula import hook\n@hook('a.*')\ndef seen(context): print('got it')\n"
    )
    (folder / "hooks.toml").write_text('[hooks]\nmodules = ["mine"]\n')
    publish = f"{shlex.join(CLUSTER)} pub a.b x --wait-for seen && exit 7"
    again = ("--hooks", "elsewhere/hooks.toml", "--", "sh", "-c", publish)
    kept = _run(tmp_path, "dev", "--data", str(tmp_path / "data"), *again)
    assert kept.returncode == 7, kept.stderr
    assert " | got it" in kept.stderr


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
async def test_dev_is_found_follows_events_and_stops_on_sigint(tmp_path: Path) -> None:
    """Other commands find the cluster, its output shows events, and SIGINT stops everything."""
    note = dev_file_path(_environment(tmp_path))
    output = tmp_path / "output"
    with output.open("w") as stream:
        process = await trio.lowlevel.open_process(
            [*CLUSTER, "dev", "--data", str(tmp_path / "data")],
            env=_environment(tmp_path),
            stdout=stream,
            stderr=stream,
        )
    try:
        found = await until(
            partial(_read_running_dev_file, process, note), "the note of the cluster"
        )
        put = await trio.to_thread.run_sync(_run, tmp_path, "kv", "put", "greeting", "hello")
        assert put.returncode == 0, put.stderr
        await until(partial(_output_contains, output, "write_committed  greeting"), "the event")
        (dashboard,) = re.findall(r"Dashboard: (\S+)", _read(output))
        page = await until(partial(_page, dashboard), "the dashboard")
        assert "<title>Tremula</title>" in page
        second = await trio.to_thread.run_sync(_run, tmp_path, "dev")
        assert (second.returncode, "is already running" in second.stderr) == (1, True)
        process.send_signal(signal.SIGINT)
        with trio.fail_after(STOP_S):
            assert await process.wait() == 0
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
    assert len(found.endpoints) == 3
    assert not note.exists()
    for name in ("a", "b", "c"):
        assert "stopped" in (tmp_path / "data" / f"{name}.log").read_text()
    assert await _page(dashboard) is None


SPAWN = """
import pty, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests themselves may run under nohup
pty.spawn(sys.argv[1:])
"""
IN_A_TERMINAL = (sys.executable, "-c", SPAWN)


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
@pytest.mark.parametrize("terminal", [(), IN_A_TERMINAL], ids=["itself", "its terminal"])
async def test_nodes_stop_when_dev_is_killed(tmp_path: Path, terminal: tuple[str, ...]) -> None:
    """The nodes stop cleanly when `cluster dev` or its terminal is killed."""
    note = dev_file_path(_environment(tmp_path))
    process = await trio.lowlevel.open_process(
        [*terminal, *CLUSTER, "dev", "--data", str(tmp_path / "data")],
        env=_environment(tmp_path),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        found = await until(
            partial(_read_running_dev_file, process, note), "the note of the cluster"
        )
    finally:
        process.kill()
        await process.wait()
    for name in ("a", "b", "c"):
        await until(
            partial(_output_contains, tmp_path / "data" / f"{name}.log", " stopped"), "its end"
        )
    await until(partial(_is_gone, found.pid), "the end of `cluster dev`")


def test_a_cluster_keeps_its_size(tmp_path: Path) -> None:
    """Other peers in the files would not match the stored membership."""

    def size(**options: bool) -> int:
        return len(prepare(tmp_path / "dev", tls=False, hooks=None, **options))

    assert [size(single=True), size(), size(fresh=True)] == [1, 1, 3]
    with pytest.raises(Failure, match="has three nodes"):
        size(single=True)
