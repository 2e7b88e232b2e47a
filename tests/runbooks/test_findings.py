"""The runbooks for the findings of `cluster doctor` on a working cluster."""

import json
import os
import signal
import sys

import pytest

from tests.runbooks.site import Site

pytestmark = pytest.mark.slow

SHIP = """
[[hooks.handlers]]
name = "ship"
pattern = "orders.>"
type = "shell"
command = ["sh", "-c", "test -e /opt/up || { echo connection refused >&2; exit 1; }"]
max_attempts = 1
start = "earliest"
"""


def test_a_killed_node_returns(site: Site) -> None:
    """It serves reads again."""
    site.set_up()
    site.stop("c", signal.SIGKILL)
    site.follow("node-down")
    site.wait_until_ready("c")


def test_the_leadership_leaves_a_slow_node(site: Site) -> None:
    """The named node leads afterwards."""
    # With the default timeouts, a short pause between two commands would elect another node.
    site.set_up(extra_config='[raft]\nelection_timeout_min = "3s"\nelection_timeout_max = "4s"')
    site.run("cluster leader transfer b")
    site.follow("slow-node")
    assert '"role": "leader"' in site.run("cluster status --json --endpoints 10.0.0.1:7470")


def test_a_clock_is_corrected(site: Site) -> None:
    """The warning ends without a restart."""
    site.programs["b"] = (
        sys.executable,
        "-m",
        "tests.harness.faults.wrong_clock",
        "3600/ntp-is-on",
    )
    site.install_command("timedatectl", "touch ntp-is-on")
    site.set_up()
    assert "60 min ahead" in site.follow("clock-skew")


def test_a_dead_letter_is_delivered(site: Site) -> None:
    """A redrive succeeds once the cause is gone."""
    site.set_up("a", extra_config=SHIP)
    site.run("cluster pub orders.new 1")
    site.follow("failing-handler", "Symptom", "Read the error")
    site.path("a", "/opt/up").touch()
    site.follow("failing-handler", "Deliver the events again")
    assert "refused" not in site.run("cluster dlq list hook.ship")


def test_an_abandoned_group_is_deleted(site: Site) -> None:
    """It no longer holds back retention."""
    site.set_up("a")
    site.run("cluster group create billing 'orders.>'")
    site.run("cluster retention set 'orders.>' --max-age 1s")
    site.run("for order in 1 2 3; do cluster pub orders.new $order; done")
    site.follow("consumer-lag")
    assert "billing" not in site.run("cluster group list")


def test_a_worker_runs_the_waiting_job(site: Site) -> None:
    """The job completes with the output of the command."""
    site.set_up("a")
    site.run("mkdir -p /opt/mail; ln -s /bin/cat /opt/mail/send")
    job = json.loads(site.run("cluster job submit mail welcome hello --json"))["id"]
    try:
        site.follow("waiting-jobs")
        assert "hello" in site.run(f"cluster job wait mail {job}")
    finally:
        if (pid := site.workstation / "worker.pid").exists():
            os.kill(int(pid.read_text()), signal.SIGTERM)


def test_the_data_directory_becomes_private(site: Site) -> None:
    """The finding shows the command that fixes it."""
    site.set_up("b")
    site.path("b", "/var/lib/tremula").chmod(0o755)
    assert "chmod" in site.follow("host-problems")


def test_access_is_tightened(site: Site) -> None:
    """Certificates without an entry lose their rights."""
    site.set_up("a")
    site.run("cluster certs default-role admin; cluster token create ci --role reader --expires 1d")
    site.follow("access-warnings")
    assert "none" in site.run("cluster certs default-role")


def test_the_schedule_of_a_revoked_token_is_removed(site: Site) -> None:
    """The warning ends with the schedule."""
    site.set_up("a")
    site.run("cluster token create ci --role admin > ci.token")
    site.run("cluster schedule add nightly '0 2 * * *' --put report --token-file ci.token")
    site.run("cluster token revoke ci")
    site.follow("review-definitions")
    assert "nightly" not in site.run("cluster schedule list")
