"""Commands accept a webhook's name, and warn about an address that will be blocked."""

from pathlib import Path

import pytest

from tests.harness.cli_node import CommandResult, run, running_node

IN_FILE = """
[[hooks.handlers]]
name = "both"
type = "webhook"
pattern = "unused"
url = "http://127.0.0.1:9/"
"""
URL = "http://127.0.0.1:9/hook"  # blocked, so nothing connects to it


@pytest.mark.slow
def test_every_command_accepts_the_name(tmp_path: Path) -> None:
    """A name works like its id, but a handler with exactly that name takes precedence."""
    with running_node(tmp_path, IN_FILE) as endpoint:

        def cluster(line: str, code: int = 0) -> CommandResult:
            ran = run(*line.split(), "-e", endpoint)
            assert ran.code == code, ran.err
            return ran

        for name in ("acme", "both"):
            created = cluster(f"webhook create {URL} --events orders.> --name {name}")
            assert "will be blocked: 127.0.0.1 is not a public address" in created.err
        cluster("webhook disable acme")
        shown = cluster("webhook show acme --json").json
        assert (shown["webhook"], shown["enabled"]) == ("ep_acme", False)
        revision = cluster("pub orders.new 1 --json").json["revision"]
        changed = cluster("webhook update acme --url https://localhost:9/ --json")
        assert "open_networks" in changed.json["warning"]
        assert "open_networks" in cluster("webhook test acme", code=1).err
        for line in (
            "webhook rotate acme", "webhook deliveries acme", "webhook recover acme --since 1h",
            f"webhook resend acme {revision}", "webhook enable acme", "hook info acme",
            "hook metrics acme", "hook history acme", "hook disable acme", "hook enable acme",
            f"hook explain {revision} --handler acme", "dlq list acme",
            "webhook delete acme --force",
        ):  # fmt: skip
            cluster(line)
        assert "unknown_webhook" in cluster("webhook show acme", code=1).err
        assert cluster("hook info both --json").json["handler"] == "both"
