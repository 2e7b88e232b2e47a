"""The waterfall of a run, in the dashboard and on a terminal, and the list of runs."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster.cli.console.table import width_of
from pubsub.jobs import trimming
from tests.cluster.cli.console.pseudo_terminal import run_on_terminal
from tests.cluster.gateway.live import LiveGateway, live_gateway
from tests.cluster.gateway.ui.browser import Page
from tests.cluster.gateway.ui.dashboard import MARKUP, WIDTHS, Dashboard, first_cells
from tests.harness.cli_node import run_at
from tests.harness.waiting import until_sync

pytestmark = pytest.mark.slow

FLOWS = """
import time
from contextlib import suppress
from tremula import Decline, GiveUp, On, StepFailed, WithEffects, current_step, hook, job, put
from tremula import workflow

def flaky():
    if current_step().attempt < 3:
        raise OSError("the bank is busy")

def fail(text):
    raise GiveUp(text)

@job("labels")
def label(context):
    return "printed"

@hook("stock.take")
def take(context):
    raise Decline("sold out")

@workflow("orders")
async def order(run, text):
    await run.step("charge", flaky, backoff=["20ms"])
    await run.step("audit", int, cancellable=False)
    await run.map("print", label, range(2))
    await run.first("approval", On.signal("approve"), timeout="5d")
    with suppress(StepFailed):
        await run.step("book", lambda: WithEffects(None, [put("locked/a", "1")]), max_attempts=1)
    try:
        await run.call("reserve", take, key="lamp")
    except Decline:
        await run.step("refund", int)
        await run.step(text[:100], fail, text)

@workflow("imports")
async def load(run, total):
    for number in range(total):
        await run.step("row", flaky if number == 600 else int, backoff=["1ms"])

def talk(context, text):
    step = current_step()
    step.output.write(f"try {step.attempt}: {text}")
    while context.client.get(f"chat/{step.attempt}") is None:
        time.sleep(0.02)
    if step.attempt == 1:
        raise OSError("the model is busy")

@workflow("chats")
def chat(run, text):
    run.step("answer", talk, run.context, text, backoff=["0s"])

@workflow("naps")
async def nap(run, length):
    await run.sleep("nap", length)
    await run.step("wake", int)
"""
VETO = {"name": "locked", "keys": "locked/", "require": "false", "covers_handlers": True}
TEXT = MARKUP + "\x1b[2J" + "漢字 and more " * 40
THREE_DAYS_LATER = "{const now = Date.now; Date.now = () => now() + 3 * 86_400_000}"


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveGateway]:
    folder = tmp_path_factory.mktemp("runs")
    (folder / "charted.py").write_text(FLOWS)
    with live_gateway(folder, '[hooks]\nmodules = ["charted"]\n') as live:
        assert live.api("POST", "/vetoes", {"rule": VETO}).status == 200
        yield live


def waiting_order(live: LiveGateway) -> Any:
    handle = live.client.start_workflow("orders/order", TEXT)
    until_sync(lambda: (run := handle.timeline())["is_waiting"] and len(run["entries"]) == 4)
    return handle


def show(live: LiveGateway, queue: str, job: int) -> str:
    """Return the output on a terminal, which must fit 80 columns."""
    endpoint = str(live.node.config.listen.client)
    shown = run_on_terminal("workflow", "show", queue, str(job), "-e", endpoint)
    assert max(map(width_of, shown.splitlines())) <= 80, shown
    return shown


def labels(page: Page) -> list[str]:
    cells = "[...document.querySelectorAll('[aria-label=Timeline] > tbody > tr > .name')]"
    return [" ".join(text.split()) for text in page.evaluate(f"{cells}.map((c) => c.innerText)")]


def test_a_long_wait_leaves_room_for_the_steps(live: LiveGateway, browser: Page) -> None:
    """The axis says that it is shortened. The link of its job leads to the page."""
    handle = waiting_order(live)
    browser.call("Page.addScriptToEvaluateOnNewDocument", source=THREE_DAYS_LATER)
    Dashboard(browser, live.api.port).open_screen(f"jobs?queue=orders&job={handle.id}", "⋯ 3 d")
    assert browser.evaluate("location.hash") == f"#/runs?queue=orders&job={handle.id}"
    assert re.search(r"idle gaps? of 3 d.*shortened", browser.text())
    bars = """[...document.querySelectorAll('[aria-label=Timeline] > tbody > tr > .track')]
        .map((track) => [...track.querySelectorAll('rect')])
        .map((bars) => bars.map((bar) => parseFloat(bar.getAttribute('x'))))"""
    charge, _, children, wait = browser.evaluate(bars)
    assert min(charge) < max(charge) < children[0] < wait[0]
    assert wait[0] == pytest.approx(90, abs=1)
    assert browser.evaluate("document.querySelectorAll('[aria-label=Children] rect').length") == 4
    for width in WIDTHS:
        browser.set_viewport(width)
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
    assert browser.unnamed_controls() == browser.console_errors == browser.failed_requests == []


def test_refusals_retries_and_compensation_are_marked(live: LiveGateway, browser: Page) -> None:
    """The page and the terminal agree, and user text stays text in both."""
    handle = waiting_order(live)
    handle.signal("approve")
    until_sync(lambda: handle.timeline()["state"] == "dead")
    Dashboard(browser, live.api.port).open_screen(f"runs?queue=orders&job={handle.id}", "refund")
    assert MARKUP in browser.text()
    assert "step audit" in labels(browser)  # it cannot be cancelled, but is no compensation
    for tab, expected in (
        ("refused (2)", ["step book refused effects refused", "call reserve declined"]),
        ("compensation (2)", ["step refund compensation", f"step {MARKUP}"]),
        ("retried (1)", ["step charge retried OSError: the bank is busy"]),
    ):
        browser.click(tab)
        browser.wait(f"document.querySelector('.tabs [aria-current]').innerText === '{tab}'")
        for label, start in zip(labels(browser), expected, strict=True):
            assert label.startswith(start)
    browser.click("step charge")
    browser.wait("document.querySelectorAll('[aria-label=Attempts] tr').length === 3")
    assert browser.console_errors == []

    shown = show(live, "orders", handle.id)
    for row in (
        r"step charge .*\|.*x.*\| retried", r"  label \d+ .*\|.*#.*\|", r"step book .*\| refused",
        r"call reserve .*\| declined", r"step refund .*\| compensation",
        r"run attempt 1 .*\| failed", "failed: 2, refused: 2, retried: 1, compensation: 2",
    ):  # fmt: skip
        assert re.search(f"^{row}$", shown, re.MULTILINE), shown


@pytest.mark.costly
def test_uneventful_steps_are_folded(live: LiveGateway, browser: Page) -> None:
    """The journal has two pages. The retried step stays visible, and each other can be reached."""
    handle = live.client.start_workflow("imports/load", 1_010)
    handle.wait(timeout="60s")
    Dashboard(browser, live.api.port).open_screen(f"runs?queue=imports&job={handle.id}", "(1,010)")
    assert len(labels(browser)) < 20
    assert "step row#601 retried OSError: the bank is busy" in labels(browser)
    closed = "document.querySelector('[aria-label=Timeline] [aria-expanded=false]')"
    folds = """[...document.querySelectorAll('[aria-expanded=false]')]
        .filter((button) => /steps/.test(button.textContent))"""
    browser.evaluate(f"for (let all; (all = {folds}).length; ) all[0].click()")
    assert browser.evaluate(f"Boolean({closed})")
    assert len(set(re.findall(r"step row(#\d+)?\n", browser.text()))) == 1_010

    shown = show(live, "imports", handle.id)
    assert len(shown.splitlines()) < 50
    assert "step row#601: completed after 3 attempts" in shown
    piped = run_at(
        str(live.node.config.listen.client), "workflow", "show", "imports", str(handle.id)
    )
    assert piped.out.count(": completed") == 1_010


def test_the_list_has_whole_durations_and_waiting_runs(live: LiveGateway, browser: Page) -> None:
    """Cancelling the waiting runs spares one that is scheduled for later."""
    done = live.client.start_workflow("naps/nap", "1200ms")
    waiting = live.client.start_workflow("naps/nap", "3d")
    done.wait(timeout="60s")
    later = live.client.submit("naps", "nap", "1s", delay="1h")
    job = done.info()
    dashboard = Dashboard(browser, live.api.port)
    dashboard.open_screen("runs?in=naps", "3 runs, newest first")
    seconds = browser.evaluate("document.querySelector('tbody tr:last-child .number').innerText")
    length_s = (job["ended_ms"] - job["submitted_ms"]) / 1000
    assert float(seconds.removesuffix(" s")) == pytest.approx(length_s, abs=0.5)
    assert "job" not in browser.evaluate("document.querySelector('main').innerText").lower()
    assert re.search(r"sleep .*\ds \|.*-.*\|", show(live, "naps", done.id))

    browser.click("waiting")
    browser.wait(f"{first_cells('Runs of naps')} === '{waiting.id}'")
    browser.click("Cancel 1 unfinished run …")
    browser.click("Cancel the runs")
    browser.wait_for("1 run cancelled")
    assert later.info()["state"] == "scheduled"
    assert browser.console_errors == []


def test_trimmed_work_says_what_it_has_lost(
    tmp_path: Path, browser: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It still shows its tags, its ignored starts and the time of its deletion."""
    monkeypatch.setattr(trimming, "JOBS_FINISHED_MAX", 0)
    (tmp_path / "trimmed_flows.py").write_text(FLOWS)
    with live_gateway(tmp_path, '[hooks]\nmodules = ["trimmed_flows"]\n') as live:
        run = live.client.start_workflow("imports/load", 2, id="7", tags=[MARKUP])
        job = live.client.submit("labels", "label", "parcel", unique_key="7", unique="1h")
        until_sync(lambda: run.info().get("is_trimmed") and job.info().get("is_trimmed"))
        live.client.start_workflow("imports/load", 2, id="7")
        dashboard = Dashboard(browser, live.api.port)
        dashboard.open_screen("runs", "(trimmed)")
        browser.click(str(run.id))
        browser.wait_for("Trimmed: ")
        for text in (browser.text(), show(live, "imports", run.id)):
            for part in (
                "cluster retention jobs",
                "1 start with the same id",
                "kept until",
                MARKUP,
            ):
                assert part in text
            assert not re.search("^(input|result|timeline)", text, re.MULTILINE | re.IGNORECASE)

        dashboard.open_screen(f"jobs?queue=labels&job={job.id}", "Trimmed: the payload")
        endpoint = str(live.node.config.listen.client)
        for text in (
            browser.evaluate("document.querySelector('.detail').innerText"),
            run_at(endpoint, "job", "show", "labels", str(job.id)).out,
        ):
            assert "cluster retention jobs" in text
            assert not re.search("^(payload|result)", text, re.MULTILINE | re.IGNORECASE)
        assert browser.console_errors == browser.failed_requests == []


def test_the_page_shows_output_while_it_is_written(live: LiveGateway, browser: Page) -> None:
    """No poll could show it, and that of a failed start disappears."""
    handle = live.client.start_workflow("chats/chat", MARKUP)
    Dashboard(browser, live.api.port).open_screen(f"runs?queue=chats&job={handle.id}", "try 1: ")
    assert f"try 1: {MARKUP}" in browser.text()
    live.client.put("chat/1", b"")
    browser.wait_for("try 2: ")
    assert "try 1: " not in browser.text()
    live.client.put("chat/2", b"")
    browser.wait_for("completed")
    assert browser.console_errors == browser.failed_requests == []
