"""The machines that the runbooks describe, as folders and loopback addresses of this one."""

import fcntl
import os
import pty
import random
import re
import shlex
import signal
import struct
import subprocess
import termios
from pathlib import Path
from typing import Final

from tests.harness.forking import CLUSTER, Process, cluster_command, start_process
from tests.harness.paths import ROOT
from tests.harness.waiting import until_sync
from tests.runbooks.runbook import Step, matches, read_steps

MACHINES: Final = "abcd"
SYSTEM_FOLDERS: Final = ("/etc", "/var/lib", "/var/backups", "/opt")

_SYSTEM_PATH: Final = re.compile(rf"(?<![\w/.])(?:([a-d]):)?((?:{'|'.join(SYSTEM_FOLDERS)})/)")
_SYSTEMCTL: Final = re.compile(r"systemctl (start|enable --now|stop|restart|reload) tremula")
_ESCAPE: Final = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Site:
    """A workstation and four machines, of which each can run one node."""

    def __init__(self, folder: Path) -> None:
        self.workstation = folder / "workstation"
        self.network = f"127.{random.randrange(2, 255)}.{random.randrange(256)}"
        self.environment: dict[str, dict[str, str]] = {name: {} for name in MACHINES}
        """Additional variables for each machine's node."""
        self.programs = dict.fromkeys(MACHINES, CLUSTER)
        """The `cluster` command of each machine's node."""
        self.nodes: dict[str, Process] = {}
        self._folder = folder
        for name in MACHINES:
            for each in SYSTEM_FOLDERS:
                self.path(name, each).mkdir(parents=True)
        self.workstation.mkdir()
        (folder / "bin").mkdir()
        cluster = shlex.join(cluster_command(self._variables("")))
        self.install_command("cluster", f'exec {cluster} "$@"')
        self.install_command("sudo", '[ "$1" != -u ] || shift 2\nexec "$@"')
        self.install_command("scp", 'exec cp "$@"')

    def address(self, machine: str) -> str:
        """Return the address that stands for the machine's 10.0.0.x."""
        return f"{self.network}.{MACHINES.index(machine) + 1}"

    def path(self, machine: str, absolute: str) -> Path:
        """Return the file that stands for a path on a machine."""
        return self._folder / machine / absolute.lstrip("/")

    def install_command(self, name: str, script: str) -> None:
        """Put a shell script on the PATH of all machines."""
        command = self._folder / "bin" / name
        command.write_text(f"#!/bin/sh\n{script}\n")
        command.chmod(0o755)

    def set_up(self, machines: str = "abc", *, extra_config: str = "", start: bool = True) -> None:
        """Create a cluster with `cluster init`, and wait until it works."""
        nodes = ",".join(f"{name}={self.address(name)}" for name in machines)
        self.run(f"cluster init --nodes {nodes} prod")
        for name in machines:
            with (self.workstation / "prod" / name / "node.toml").open("a") as file:
                file.write(f"\n{self._localize(extra_config, name)}")
            self.run(f"scp -rp prod/{name} {name}:/etc/tremula")
        if start:
            self.start(machines)
            self.wait_until_ready(machines)

    def start(self, machines: str) -> None:
        """Start the nodes of some machines, as their units would."""
        for name in machines:
            config = self.path(name, "/etc/tremula/node.toml")
            with self.path(name, "node.log").open("ab") as log:
                self.nodes[name] = start_process(
                    self.programs[name],
                    ["node", "start", "--config", str(config)],
                    environment=self._variables(name),
                    stdout=log.fileno(),
                    stderr=log.fileno(),
                    cwd=self.path(name, ""),
                    node=name,
                )

    def wait_until_ready(self, machines: str) -> None:
        """Wait until each node serves a linearizable read."""
        for name in machines:
            command = f"cluster kv list ready/ --endpoints {self.address(name)}:7470"
            self.execute(Step("", "", command, "until it succeeds"))

    def stop(self, machines: str, number: signal.Signals = signal.SIGTERM) -> None:
        """End the nodes of some machines, if they run."""
        for name in machines:
            if name in self.nodes:
                self.nodes[name].send_signal(number)
                self.wait_for_exit(name)

    def wait_for_exit(self, machine: str) -> int | None:
        """Return the exit code of a machine's node."""
        node = self.nodes[machine]
        until_sync(lambda: node.poll() is not None, f"{machine} exits")
        return self.nodes.pop(machine).returncode

    def log(self, machine: str) -> str:
        path = self.path(machine, "node.log")
        return path.read_text() if path.exists() else ""

    def follow(self, runbook: str, *sections: str) -> str:
        """Run the steps of a runbook, or of its named sections, and return their output."""
        steps = [each for each in read_steps(runbook) if each.section in sections or not sections]
        assert steps, f"{runbook} has no such steps"
        assert {each.section for each in steps} >= set(sections)
        return "".join(map(self.execute, steps))

    def run(self, command: str, machine: str = "", *, exit_code: int = 0) -> str:
        """Run a command that is not in a runbook, and return its output."""
        found, output = self._shell(command, machine, is_terminal=False)
        assert found == exit_code, f"`{command}` exited with {found}:\n{output}"
        return output

    def execute(self, step: Step) -> str:
        """Run a step, and check its exit code and output."""
        if systemctl := _SYSTEMCTL.fullmatch(step.command.removeprefix("sudo ")):
            self._systemctl(systemctl[1], step.machine)
            return ""
        last = (0, "")

        def succeeds() -> bool:
            nonlocal last
            last = self._shell(step.command, step.machine, is_terminal=True)
            return last[0] == step.exit_code and matches(step.output, last[1])

        def describe() -> str:
            expected = "\n".join(step.output)
            return f"`{step.command}` exited with {last[0]}:\n{last[1]}\nExpected:\n{expected}"

        assert until_sync(succeeds, describe) if step.is_repeated else succeeds(), describe()
        return last[1]

    def _systemctl(self, verb: str, machine: str) -> None:
        if verb == "reload":
            self.nodes[machine].send_signal(signal.SIGHUP)
        if verb in ("stop", "restart"):
            self.stop(machine)
        node = self.nodes.get(machine)
        if verb not in ("stop", "reload") and (node is None or node.poll() is not None):
            self.start(machine)

    def _shell(self, command: str, machine: str, *, is_terminal: bool) -> tuple[int, str]:
        """Return the exit code, and standard output followed by standard error."""
        journal = f"cat {shlex.quote(str(self.path(machine, 'node.log')))}"
        script = re.sub(r"journalctl -u tremula[^|]*", journal, self._localize(command, machine))
        if not machine:
            script = f"[ ! -f prod/admin/env ] || . prod/admin/env\n{script}"
        reader, writer = pty.openpty() if is_terminal else os.pipe()
        if is_terminal:
            fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
        with (self._folder / "stderr").open("w+") as errors:
            shell = subprocess.Popen(
                ["bash", "-o", "pipefail", "-ec", script],
                stdin=subprocess.DEVNULL, stdout=writer, stderr=errors,
                cwd=self.path(machine, "") if machine else self.workstation,
                env=self._variables(machine),
            )  # fmt: skip
            os.close(writer)
            output = _read_to_end(reader).decode(errors="replace")
            exit_code = shell.wait()
            errors.seek(0)
            return exit_code, self._generalize(output + errors.read())

    def _localize(self, text: str, machine: str) -> str:
        """Replace the addresses and paths of the runbooks with those of this site."""
        text = text.replace("10.0.0.", f"{self.network}.")
        return _SYSTEM_PATH.sub(
            lambda found: f"{self.path(found[1] or machine or 'workstation', found[2])}/", text
        )

    def _generalize(self, output: str) -> str:
        """Reverse `_localize`, and remove terminal codes."""
        output = _ESCAPE.sub("", output).replace("\r\n", "\n")
        output = re.sub(rf"{re.escape(str(self._folder))}/[a-d]/", "/", output)
        return output.replace(f"{self.network}.", "10.0.0.")

    def _variables(self, machine: str) -> dict[str, str]:
        variables = {k: v for k, v in os.environ.items() if not k.startswith("TREMULA_")}
        variables |= {"PATH": f"{self._folder / 'bin'}:{variables['PATH']}", "COLUMNS": "80"}
        variables["PYTHONPATH"] = str(ROOT)
        if machine:
            variables["TREMULA__NODE__DATA_DIR"] = str(self.path(machine, "/var/lib/tremula"))
            variables |= self.environment[machine]
        return variables


def _read_to_end(descriptor: int) -> bytes:
    chunks: list[bytes] = []
    try:
        while chunk := os.read(descriptor, 65_536):
            chunks.append(chunk)
    except OSError:  # a terminal reports its end as EIO
        pass
    finally:
        os.close(descriptor)
    return b"".join(chunks)
