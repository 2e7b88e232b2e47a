"""The runs and jobs of a story, through HTTP, the command line and the dashboard."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.gateway.live import LiveGateway, live_gateway
from tests.cluster.gateway.ui.browser import Page
from tests.cluster.gateway.ui.dashboard import MARKUP, Dashboard
from tests.harness.cli_node import run

FLOWS = """
from tremula import workflow

@workflow("sales")
def sell(run, tags):
    run.add_tags(*tags)
"""


@pytest.fixture
def live(tmp_path: Path) -> Iterator[LiveGateway]:
    (tmp_path / "tagging_flows.py").write_text(FLOWS)
    with live_gateway(tmp_path, '[hooks]\nmodules = ["tagging_flows"]\n') as live:
        yield live


@pytest.mark.slow
@pytest.mark.costly
def test_a_story_lists_runs_and_jobs(live: LiveGateway, browser: Page) -> None:
    """Each has a link or a command, a cut list says so, and a tag stays text."""
    environment = {"TREMULA_ENDPOINTS": str(live.node.config.listen.client)}
    tags = [MARKUP, "\x1b[2J"]
    handle = live.client.start_workflow("sales/sell", tags, id="order-9")
    handle.wait(timeout="60s")
    jobs = [live.client.submit("idle", "send", key="order-9").id for _ in range(20)]
    story = ("hook", "story", "order-9")
    cut = run(*story, environment=environment)
    assert run(*story, "--jobs", environment=environment) == cut
    assert f"  found by key: cluster job show idle {jobs[-1]}\n" in cut.out
    assert cut.err == f"for older runs and jobs, add --before {jobs[0]}\n"
    older = run(*story, *cut.err.split()[-2:], environment=environment).out
    assert older.startswith("run sell/order-9: completed at ")
    assert f"  found by id: cluster workflow show sales {handle.id}\n" in older
    assert "\x1b" not in older
    found = live.api("GET", "/story?key=order-9&limit=21").json
    assert [job["id"] for job in found["jobs"]] == [*jobs[::-1], handle.id]

    dashboard = Dashboard(browser, live.api.port)
    dashboard.open_screen("story?key=order-9", "Only the newest 20 are shown.")
    browser.click(f"send {jobs[-1]}")
    browser.wait_for(f"cluster job show idle {jobs[-1]}")
    dashboard.open_screen("story?key=order-9", "Older runs and jobs")
    browser.click("Older runs and jobs")
    browser.wait_for(MARKUP)
    browser.click(f"sell {handle.id}")
    browser.wait_for(f"workflow show sales {handle.id}")
    assert browser.console_errors == browser.failed_requests == []
