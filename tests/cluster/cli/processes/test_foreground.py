"""Commands that the CLI runs, such as under `lock`: their processes, signals and terminal."""

import os
import pty
import select
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import trio

from cluster.cli.processes.kept_command import KeptCommand
from tests.harness.cli_node import run
from tests.harness.ports import free_ports
from tests.harness.process_state import is_alive
from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula.client.blocking import open_client
from tremula.errors import LockLost

CLUSTER = (sys.executable, "-m", "cluster.cli")
LOCK = ("lock", "unit", "--ttl", "90s", "--")
SHORT_LOCK = ("lock", "unit", "--ttl", "5s", "--")  # for a holder that is to lose it
LEASE_RUN = ("lease", "run", "--key", "service", "--")
# Each of these leaves the script's process group in another way, and appends its pid to `pids`.
TREE = """
timeout 600 sh server &
setsid sh server &
(setsid env -i sh server &)
"""
SERVER = """
trap 'trap "" TERM; sleep 0.3; echo >>clean; exit' TERM
sleep 600 &
echo $$ >>pids
wait
"""
COUNTER = """
import signal, sys
numbers = {signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGTERM, signal.SIGWINCH}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("ready", flush=True)
while (number := signal.sigwait(numbers)) != signal.SIGWINCH:
    print(number.name, flush=True)
"""


@pytest.fixture(autouse=True)
def workplace(endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run commands in an empty directory, and release the lock of a wrapper that was killed."""
    monkeypatch.setenv("TREMULA_ENDPOINTS", endpoint)
    monkeypatch.chdir(tmp_path)
    Path("server").write_text(SERVER)
    yield
    with open_client(endpoint) as client:
        for holder in client.contenders("unit"):
            client.delete(holder.key)


def lines(name: str) -> list[str]:
    return Path(name).read_text().splitlines() if Path(name).exists() else []


def survivors() -> list[str]:
    return [pid for pid in lines("pids") if is_alive(int(pid))]


def holders() -> list[dict[str, str]]:
    return list(run("locks", "unit", "--json").json)


@contextmanager
def wrapped(*words: str, servers: int = 0) -> Iterator[subprocess.Popen[bytes]]:
    """Run `cluster WORDS` in a process group of its own, and wait for its servers."""
    with subprocess.Popen([*CLUSTER, *words], stdout=subprocess.PIPE, process_group=0) as wrapper:
        try:
            until_sync(lambda: len(lines("pids")) == servers)
            yield wrapper
        finally:
            with suppress(ProcessLookupError):
                os.killpg(wrapper.pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize("words", [LOCK, LEASE_RUN])
def test_sigterm_gives_every_descendant_the_grace_period(words: tuple[str, ...]) -> None:
    """That includes a stopped one. The wrapper then releases, and dies from the signal."""
    with wrapped(*words, "sh", "-c", TREE + "wait", servers=3) as wrapper:
        os.kill(int(lines("pids")[0]), signal.SIGSTOP)
        wrapper.terminate()
        assert wrapper.wait(TIMEOUT_S) == -signal.SIGTERM
        assert (len(lines("clean")), survivors(), holders()) == (3, [], [])


@pytest.mark.slow
def test_what_a_command_leaves_behind_ends_before_the_release() -> None:
    """A filter of its output finishes by itself."""
    script = TREE + "until [ $(wc -l <pids) = 3 ]; do sleep 0.02; done; echo last > >(sort >log)"
    Path("pids").touch()
    assert run(*LOCK, "bash", "-c", script + "; exit 7").code == 7
    assert (len(lines("clean")), survivors(), lines("log")) == (3, [], ["last"])


@pytest.mark.slow
def test_a_revoked_lock_ends_descendants_that_resist() -> None:
    """They ignore SIGTERM, and one keeps forking. The output ends when all have exited."""
    Path("hop").write_text("[ -e server ] && sh hop &")
    script = f"{TREE} trap '' TERM; sh hop; while :; do setsid sleep 600 & sleep 0.05; done"
    try:
        with wrapped(*SHORT_LOCK, "sh", "-c", script, servers=3) as wrapper:
            assert run("lease", "revoke", holders()[0]["lease"]).code == 0
            wrapper.communicate(timeout=TIMEOUT_S)
            assert (wrapper.returncode, survivors()) == (3, [])
    finally:
        Path("server").unlink()


@pytest.mark.slow
def test_the_next_command_starts_after_those_of_a_revoked_holder_have_ended() -> None:
    """The old script ignores SIGTERM, so it uses its whole grace period."""
    old = f"{TREE} trap '' TERM; echo $$ >>pids; while :; do sleep 0.05; done"
    new = "for pid in $(cat pids); do kill -0 $pid 2>/dev/null && echo $pid; done; echo done"
    with (
        wrapped(*SHORT_LOCK, "sh", "-c", old, servers=4),
        wrapped(*LOCK, "sh", "-c", new, servers=4) as next_,
    ):
        until_sync(lambda: len(holders()) == 2)
        assert run("lease", "revoke", holders()[0]["lease"]).code == 0
        assert next_.communicate(timeout=TIMEOUT_S)[0] == b"done\n"


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["wrapper", "group", "keeper", "worker"])
def test_nothing_survives_sigkill(victim: str) -> None:
    """The output ends when all processes have exited."""
    words = ("job", "work", "killed", "--") if victim == "worker" else LOCK
    if victim == "worker":
        assert run("job", "submit", "killed", "job").code == 0
    tree = TREE.replace("env -i", "") if victim == "keeper" else TREE
    with wrapped(*words, "sh", "-c", f"echo $PPID >keeper; {tree} wait", servers=3) as wrapper:
        targets = {"group": -wrapper.pid, "keeper": int(lines("keeper")[0])}
        os.kill(targets.get(victim, wrapper.pid), signal.SIGKILL)
        wrapper.communicate(timeout=TIMEOUT_S)
        until_sync(lambda: not survivors())


@pytest.mark.slow
def test_a_paused_wrapper_does_not_let_its_command_outlive_the_lease(endpoint: str) -> None:
    """The next holder finds none of the processes."""
    with wrapped(*SHORT_LOCK, "sh", "-c", TREE + "wait", servers=3) as wrapper:
        wrapper.send_signal(signal.SIGSTOP)
        with open_client(endpoint) as client, client.lock("unit"):
            assert survivors() == []
        wrapper.send_signal(signal.SIGCONT)
        assert wrapper.wait(TIMEOUT_S) == 3


async def test_a_command_does_not_start_after_its_lease_has_expired() -> None:
    """The wrapper may be paused between acquiring a lock and starting the keeper."""
    command = KeptCommand(["touch", "started"], {})
    command.renew(trio.current_time(), 1.0)
    await command.start()
    async with command.communicate(b"", print, print):
        await command.wait()
    assert (command.is_expired, await trio.Path("started").exists()) == (True, False)


def test_only_a_revoked_lock_delays_the_next_command(endpoint: str) -> None:
    """A release does not, whatever the command's exit status."""
    assert run("lock", "prompt", "--", "false").code == 1
    with open_client(endpoint) as client:
        with client.lock("prompt") as held:
            assert client.request("lock.delay", [held.key]) == 0
        with suppress(LockLost), client.lock("prompt") as held:
            client.leases.revoke(held.lease)
            assert client.request("lock.delay", [held.key]) > 0


@pytest.mark.slow
@pytest.mark.parametrize(("number", "cleaned"), [(signal.SIGTERM, 3), (signal.SIGKILL, 0)])
def test_the_commands_of_a_template_end_with_their_parent(number: int, cleaned: int) -> None:
    """After SIGTERM they get the grace period."""
    Path("template").write_text("text")
    # Its input ends only after the watchdog has been notified of the command.
    script = "cat" + TREE.replace("env -i", "") + "wait # {file}"
    with wrapped("template", "watch", "template", "out", "--check", script, servers=3) as wrapper:
        os.killpg(wrapper.pid, number)
        wrapper.wait(TIMEOUT_S)
        until_sync(lambda: not survivors())
    assert len(lines("clean")) == cleaned


@pytest.mark.slow
def test_a_signal_arrives_once() -> None:
    """It does not matter whether it is sent to the wrapper or to its process group."""
    with wrapped(*LOCK, sys.executable, "-c", COUNTER) as wrapper:
        assert wrapper.stdout is not None
        assert wrapper.stdout.readline() == b"ready\n"
        for send in (os.kill, os.killpg):
            for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGTERM):
                send(wrapper.pid, number)
                assert wrapper.stdout.readline().decode() == f"{number.name}\n"
        wrapper.send_signal(signal.SIGWINCH)
        assert (wrapper.stdout.read(), wrapper.wait(TIMEOUT_S)) == (b"", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup", ["exec 9<server", "trap '' HUP INT; umask 027; ulimit -Sn 99; exec <&- >&- 2>&-"]
)
def test_the_command_inherits_what_it_would_without_the_wrapper(setup: str) -> None:
    """Descriptors, signals, limits and the environment, also in the C locale."""
    Path("report").write_text(  # It has no #! line.
        "exec >&3; ls /proc/$$/fd; grep -E '^(Sig[BI]|Umask)' /proc/self/status; ulimit -a\n"
        "env | grep -v ^TREMULA_LOCK | sort"
    )
    Path("report").chmod(0o755)
    environment = {name: os.environ[name] for name in ("PATH", "TREMULA_ENDPOINTS")}
    bare, locked = (
        subprocess.check_output(
            ["sh", "-c", f'exec 3>&1; {setup}; "$@" ./report', "sh", *prefix], env=environment
        )
        for prefix in ((), (*CLUSTER, *LOCK))
    )
    assert b"SigIgn" in bare
    assert locked == bare


@pytest.mark.parametrize(
    ("program", "code", "message"),
    [
        ("no-such-program", 127, "not found"),
        ("./missing", 127, "not found"),
        ("./server", 126, "is not executable"),
        ("server", 126, "is not executable"),
        ("/tmp", 126, "Is a directory"),
        ("./windows", 127, "bad interpreter"),
    ],
)
def test_a_command_that_cannot_run(program: str, code: int, message: str) -> None:
    """The exit code is a shell's, and the lock is free."""
    Path("windows").write_bytes(b"#!/bin/sh\r\n")
    Path("windows").chmod(0o755)
    result = run(*LOCK, program, environment={"PATH": os.getcwd()})
    assert (result.code, message in result.err, holders()) == (code, True, [])


@contextmanager
def interactive_shell() -> Iterator[int]:
    """Run a shell with job control, and yield its terminal."""
    terminal, device = pty.openpty()
    environment = {**os.environ, "LOCK": shlex.join((*CLUSTER, *LOCK)), "PS1": "prompt>"}
    arguments = ["setsid", "--ctty", "sh", "-i"]
    with subprocess.Popen(arguments, stdin=device, stdout=device, stderr=device, env=environment):
        os.close(device)
        try:
            yield terminal
        finally:
            os.close(terminal)


def enter(terminal: int, typed: str, expected: str) -> None:
    os.write(terminal, typed.encode())
    shown = b""
    while expected.encode() not in shown:
        assert select.select([terminal], [], [], TIMEOUT_S)[0], shown
        shown += os.read(terminal, 1024)


@pytest.mark.slow
def test_the_command_reads_the_terminal_and_follows_job_control() -> None:
    """Ctrl-Z and `fg` work. Ctrl-C also ends the script around it, and SIGQUIT releases too."""
    Path("edit").write_text("echo $$ >pids; exec sed s/in/out/")
    with interactive_shell() as terminal:
        enter(terminal, "bash -c '$LOCK sh edit; touch next'\nin 1\n", "out 1")
        enter(terminal, "\x1a", "prompt>")
        # Until the command has stopped too, it could read the shell's input.
        until_sync(lambda: ") T " in Path(f"/proc/{lines('pids')[0]}/stat").read_text())
        enter(terminal, "fg\nin 2\n", "out 2")
        enter(terminal, "\x03", "prompt>")
        enter(terminal, "echo status $?\n", "status 130")
        assert (Path("next").exists(), holders()) == (False, [])
        enter(terminal, "ulimit -c 0; $LOCK sed s/in/out/\nin 3\n", "out 3")
        enter(terminal, "\x1c", "Quit")
        assert holders() == []


@pytest.mark.slow
@pytest.mark.parametrize("redirection", ["</dev/null", "<&-"])
def test_the_gateway_stops_cleanly_at_the_end_of_its_input(redirection: str) -> None:
    """It does so even if the input has ended before it has started."""
    words = [*CLUSTER, "gateway", "--until-eof", "--listen", f"127.0.0.1:{free_ports().client}"]
    ran = subprocess.run(
        ["sh", "-c", f'"$@" {redirection}', "sh", *words], capture_output=True, timeout=TIMEOUT_S
    )
    assert (ran.returncode, ran.stderr) == (0, b"")
