"""Fixtures for a live gateway, a browser, and the dashboard of a one-node cluster."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.gateway.live import LiveGateway, live_gateway
from tests.cluster.gateway.ui.browser import Page, find_browser, running_browser
from tests.cluster.gateway.ui.dashboard import Dashboard, DashboardWithTokens
from tests.harness.cli_node import running_node
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveGateway]:
    """Run a node with its gateway, in which no handler may hit a bug."""
    with live_gateway(tmp_path_factory.mktemp("live")) as live:
        yield live
        assert live.api("GET", "/health").json["gateway"] == {"faults": 0}


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Page]:
    """Start a browser with a blank page and a new profile."""
    program = find_browser()
    if program is None:
        pytest.skip("no browser found: install Debian's chromium, or set TREMULA_BROWSER")
    with running_browser(program, tmp_path / "profile") as page:
        page.set_viewport(1280)
        yield page


@pytest.fixture
def guarded(dashboard: Dashboard) -> DashboardWithTokens:
    """Return the dashboard of a cluster with access control enabled."""
    return DashboardWithTokens(dashboard)


@pytest.fixture
def dashboard(tmp_path: Path, browser: Page) -> Iterator[Dashboard]:
    """Run one node and a gateway, and fail on errors in the browser's console."""
    (port,) = free_port_numbers(1)
    networks = '["127.0.0.0/8"]'
    settings = f"[hooks.webhooks]\nopen_networks = {networks}\nowner_networks = {networks}\n"
    with (
        running_node(tmp_path, settings) as endpoint,
        gateway_process(endpoint, f"127.0.0.1:{port}"),
    ):
        yield Dashboard(browser, port)
        assert browser.console_errors == []
