"""What a team with a narrow token sees in the dashboard, the CLI and its worker's log."""

from pathlib import Path

import pytest

from tests.cluster.cli.console.pseudo_terminal import run_on_terminal
from tests.cluster.gateway.ui.browser import Page
from tests.cluster.gateway.ui.dashboard import Dashboard, DashboardWithTokens
from tests.harness.cli_node import running_node
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.worker_processes import HOOKS_READY, WorkerProcess

GRANTS = ["handlers.manage:billing.*", "topics.read:orders.>", "keys.write:billing/"]
CODE = """
from tremula import hook, put

@hook("orders.created", name="billing.invoice", max_attempts=7, rate_per_key="9/10m")
def invoice(context, key: str):
    return put(key, "")
"""


@pytest.mark.slow
def test_a_team_finds_and_redrives_a_refused_effect(
    tmp_path: Path, browser: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The screens of its handler and dead letters send no request that the token forbids."""
    (tmp_path / "billing.py").write_text(CODE)
    (port,) = free_port_numbers(1)
    with running_node(tmp_path) as endpoint, gateway_process(endpoint, f"127.0.0.1:{port}"):
        dashboard = Dashboard(browser, port)
        admin = DashboardWithTokens(dashboard)
        token = admin.token("billing", grants=GRANTS)
        monkeypatch.setenv("TREMULA_TOKEN", token)
        monkeypatch.setenv("TREMULA_ENDPOINTS", endpoint)
        with WorkerProcess(endpoint, tmp_path, "-m", "tremula.worker", "billing") as worker:
            worker.wait_for(HOOKS_READY)
            revision = admin.api("POST", "/topics/orders.created", b"other/1")["revision"]
            worker.wait_for(f'{revision} of the hook "billing.invoice" is a dead letter: effects')
            dashboard.open_screen("", "Sign in")
            dashboard.sign_in(token)
            dashboard.open_screen("handlers?handler=billing.invoice", f"-{worker.process.pid}")
            assert dashboard.enabled_actions() == ["Disable …"]
            for verb in "Disable", "Enable":
                browser.click(f"{verb} …")
                browser.click(verb)
                browser.wait_for(f"billing.invoice is {verb.lower()}d.")
            dashboard.open_screen(
                f"groups?group=hook.billing.invoice&letter={revision}", "dlq show"
            )
            assert "No groups yet" not in browser.text()
            browser.click("Redrive …")
            browser.click("Redrive")
            worker.wait_for("is a dead letter", 2)
            assert worker.stop() == 0
        dashboard.open_screen("handlers?handler=billing.invoice", "none, so its events wait")
        assert browser.console_errors == []
        assert [each for each in browser.failed_requests if "status of 403" in each] == []
        dashboard.open_screen(f"events?event={revision}", f"cluster hook explain {revision}")
        info = " ".join(run_on_terminal("hook", "info", "billing.invoice").split())
        assert "max_attempts 7" in info
        assert "rate_per_key 9/10m" in info
        findings = run_on_terminal("doctor")
        assert "no worker of token:billing" in findings
        assert "node-down" not in findings
