"""Test the dashboard in a real browser against three nodes, one of which is killed."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from trio.to_thread import run_sync as in_thread

from tests.cluster.gateway.ui.browser import Page
from tests.cluster.gateway.ui.dashboard import MARKUP, WIDTHS, Dashboard
from tests.harness.gateways import gateway_process, running_gateway
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import responding, running_receiver

HANDLERS = f"""
[[hooks.handlers]]
name = "charge_card"
pattern = "shop.failing"
type = "shell"
shell = true
command = "echo '{MARKUP}' >&2; exit 3"
max_attempts = 1
"""


def overview(dashboard: Dashboard) -> None:
    """Check that the overview reports three healthy nodes, and that each chart has a sample."""
    dashboard.open_screen("overview", "Healthy: 3 nodes")
    dashboard.page.wait("document.querySelectorAll('.tile .chart .dot').length === 4")


def events(dashboard: Dashboard) -> None:
    """Check the live feed, pausing it, opening an event and publishing."""
    page, api = dashboard.page, dashboard.api
    api("POST", "/topics/shop.ordered?key=%3Cb%3E7", MARKUP.encode())
    dashboard.open_screen("events?pattern=shop.>", MARKUP)
    api("POST", "/topics/shop.ordered", b"the second")
    page.wait_for("the second")
    page.click("Pause")
    revision = api("POST", "/topics/shop.ordered", b"the third").json["revision"]
    page.wait_for("Resume (1 new)")
    assert "the third" not in page.text()
    page.click("Resume (1 new)")
    page.wait_for("the third")
    dashboard.open_screen(f"events?event={revision}", f"cluster event get {revision}")
    page.wait_for("It caused no other event.")
    page.click("Publish …")
    page.fill("Topic", "shop.closed")
    page.wait_for("cluster pub shop.closed '{}'")
    page.click("Publish")
    page.wait_for("Published as revision")


def dead_letters(dashboard: Dashboard) -> None:
    """Inspect, edit and redrive a dead letter."""
    page, api = dashboard.page, dashboard.api
    definition = {"pattern": "shop.ordered", "mode": "competing", "start": "earliest"}
    api("PUT", "/groups/billing", definition)
    (found,) = api("POST", "/groups/billing/fetch", {"member": "w", "wait": 5}).json["events"]
    answer = {"receipt": found["receipt"], "verdict": "dead", "error": MARKUP}
    api("POST", "/groups/billing/settle", {"member": "w", "answers": [answer]})
    dashboard.open_screen("groups?group=billing", MARKUP)
    page.click("Seek …")
    page.fill("Position", "earliest")
    page.wait_for("3 events would be delivered")
    page.click("Cancel")
    page.click("Discard 1 …")
    page.wait_for("cluster dlq purge billing --all")
    page.click("Cancel")
    dashboard.open_screen(f"groups?group=billing&letter={found['revision']}", "cluster dlq show")
    page.wait_for("Attempt 1 failed")
    page.click("Edit …")
    page.fill("Payload", "edited")
    page.click("Save")
    page.wait_for("Saved.")
    page.click("Redrive …")
    page.click("Redrive")
    page.wait_for("1 redriven")
    page.wait_for("No dead letters")
    fetch = {"member": "w", "wait": 5, "limit": 9}
    assert b"edited" in api("POST", "/groups/billing/fetch", fetch).body


def jobs(dashboard: Dashboard) -> None:
    """Retry a dead job, and pause, resume and run a schedule."""
    page, api = dashboard.page, dashboard.api
    job = api("POST", "/queues/mail/jobs", {"name": "send", "payload": MARKUP}).json["id"]
    (found,) = api("POST", "/queues/mail/fetch", {"member": "w", "wait": 5}).json["events"]
    answer = {"receipt": found["receipt"], "verdict": "dead", "error": MARKUP}
    api("POST", "/queues/mail/settle", {"member": "w", "answers": [answer]})
    dashboard.open_screen(f"jobs?queue=mail&job={job}", "Attempt 1 failed")
    assert page.text().count(MARKUP) == 2
    dashboard.open_screen("jobs?queue=mail&state=dead", "cluster job list mail --state dead")
    page.wait_for(MARKUP)  # the start of the payload
    api("POST", "/queues/mail/fetch", {"member": "w2@web-7", "wait": 0})
    page.wait_for("w2\tweb-7")
    page.click("Retry 1 dead job …")
    page.click("Start now")
    page.wait_for("1 job may start now")
    page.wait_for("No job is dead.")
    effects = [{"publish": {"topic": "backup.due", "payload": ""}}]
    timing = {"cron": "0 3 * * *"}
    api("PUT", "/schedules/nightly", {"timing": timing, "effects": effects})
    dashboard.open_screen("jobs?schedule=nightly", "cluster schedule show nightly")
    for verb, message in (("Pause", "is paused."), ("Resume", "is resumed.")):
        page.click(f"{verb} …")
        page.click(verb)
        page.wait_for(f"nightly {message}")
    page.click("Run now …")
    page.click("Run")
    page.wait_for("nightly has run.")
    assert api("GET", "/events?pattern=backup.due").json["events"]


def handlers(dashboard: Dashboard) -> None:
    """Check that a handler's output is escaped, and disable, enable and replay the handler."""
    page, api = dashboard.page, dashboard.api
    revision = api("POST", "/topics/shop.failing", b"{}").json["revision"]
    page.wait_until(lambda: api("GET", "/groups/hook.charge_card/letters").json)
    dashboard.open_screen("handlers?handler=charge_card", f"exit status 3: {MARKUP}")
    page.click("Disable …")
    page.fill("Reason", MARKUP)
    page.click("Disable")
    page.wait_for("charge_card is disabled.")
    page.wait_for(f"disabled {MARKUP}")
    page.click("Enable …")
    page.click("Enable")
    page.wait_for("charge_card is enabled.")
    page.click("Replay …")
    page.fill("From revision", str(revision))
    page.wait_for(f"cluster hook replay charge_card {revision}..")
    page.wait_for("1 event of shop.failing")
    page.click("Replay")
    page.wait_for("charge_card will receive the events again.")
    page.wait_for("1 event replayed")
    page.wait_until(lambda: len(api("GET", "/groups/hook.charge_card/letters").json) == 2)
    for _ in range(30):  # at one event per second, the replay must outlast a slow browser
        api("POST", "/topics/shop.ordered", b"{}")
    api("POST", "/groups/billing/replays", {"from_revision": 1, "options": {"rate_per_s": 1}})
    dashboard.open_screen("groups?group=billing", "Replays")
    page.click("Cancel …")
    page.click("Cancel the replay")
    page.wait_for("is cancelled.")
    dashboard.open_screen(f"events?event={revision}", "dead letter")
    page.wait_for("gave up after 1 attempt")


def keys(dashboard: Dashboard) -> None:
    """Browse keys, view a value, and check that an edit cannot overwrite a concurrent write."""
    page, api = dashboard.page, dashboard.api
    api("PUT", "/kv/shop/%3Cb%3Econfig", MARKUP.encode())
    dashboard.open_screen("keys", "shop/")
    page.click("shop/")
    page.click("<b>config")
    page.wait_for(MARKUP)
    page.click("hex")
    page.wait_for("3c 69 6d 67")
    page.click("Edit …")
    page.fill("Value", "mine")
    api("PUT", "/kv/shop/%3Cb%3Econfig", b"theirs")
    page.click("Write")
    page.wait("document.querySelector('dialog [role=alert]')")
    assert api("GET", "/kv/shop/%3Cb%3Econfig").body == b"theirs"
    page.click("Cancel")
    page.click("Restore …")
    page.click("Write")
    page.wait_for("config is at revision")
    assert api("GET", "/kv/shop/%3Cb%3Econfig").body == MARKUP.encode()
    assert "412" in page.failed_requests.pop()  # the change that was refused


SCREENS: tuple[Callable[[Dashboard], None], ...] = (
    overview, events, dead_letters, jobs, handlers, keys,
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.costly
def test_the_reference_works_offline(browser: Page) -> None:
    """The reference works without a cluster, at any width, in both themes, and accessibly."""
    (port,) = free_port_numbers(1)
    with gateway_process("127.0.0.1:1", f"127.0.0.1:{port}"):
        for width, dark in ((400, False), (1280, True)):
            browser.set_viewport(width, dark=dark)
            browser.open(f"http://127.0.0.1:{port}/api/v1/docs#errors")
            browser.wait_for("It may have taken effect")
            assert browser.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0
            colour = "getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0] < 128"
            assert browser.evaluate(colour) is dark
        assert browser.unnamed_controls() == []
        browser.evaluate("document.querySelector('.skip').focus()")
        assert browser.evaluate("document.activeElement.hash") == "#content"
        assert (browser.console_errors, browser.failed_requests) == ([], [])


@pytest.mark.slow
@pytest.mark.costly
async def test_every_screen_works_and_survives_a_leader_failure(
    tmp_path: Path, browser: Page
) -> None:
    """There are no errors, policy violations or unnamed controls, and markup in data is escaped."""
    async with RealCluster(tmp_path / "nodes", settings=HANDLERS) as cluster:
        await cluster.cli("backup", "create", str(tmp_path / "backup"))  # or it is not healthy
        endpoints = ",".join(str(cluster.endpoint(label)) for label in cluster.nodes)
        with ExitStack() as stack:
            port = await in_thread(stack.enter_context, running_gateway(endpoints))
            dashboard = Dashboard(browser, port)
            for screen in SCREENS:
                await in_thread(screen, dashboard)
                assert browser.unnamed_controls() == []
                for width in WIDTHS:
                    browser.set_viewport(width)
                    overflow = browser.evaluate("document.documentElement.scrollWidth - innerWidth")
                    assert overflow <= 0, f"{screen.__name__} is too wide for {width}"
            assert browser.console_errors == []
            assert browser.failed_requests == []
            assert browser.evaluate("document.querySelectorAll('main img, main b').length") == 0

            await in_thread(dashboard.open_screen, "events?pattern=shop.>", "live")
            killed = await cluster.leader()
            await cluster.kill(killed)
            leader = await cluster.leader(other_than=killed)
            await in_thread(browser.wait_for, f"{leader} is now the leader")
            await in_thread(dashboard.api, "POST", "/topics/shop.ordered", b"the leader died")
            await in_thread(browser.wait_for, "the leader died")
            await in_thread(dashboard.open_screen, "overview", "unreachable")
            await cluster.start(killed)
            await in_thread(browser.wait_for, "The cluster works")
            await in_thread(dashboard.open_screen, "events?pattern=shop.>", "live")
        await in_thread(browser.wait_for, "Connection lost")
        with ExitStack() as stack:
            await in_thread(stack.enter_context, running_gateway(endpoints, port))
            await in_thread(browser.wait_for, "Reconnected")
            await in_thread(dashboard.api, "POST", "/topics/shop.ordered", b"the gateway is back")
            await in_thread(browser.wait_for, "the gateway is back")
        assert browser.console_errors == []


@pytest.mark.slow
@pytest.mark.costly
def test_a_lease_is_found_from_its_key_and_revoked(dashboard: Dashboard) -> None:
    """The key links to its lease, which lists it."""
    page = dashboard.page
    name = dashboard.api("POST", "/leases", {"ttl": "1h"}).json["id"]
    dashboard.api("PUT", f"/kv/services/web/1?lease={name}", b"10.0.0.7")
    dashboard.open_screen("keys?key=services/web/1", name)
    page.click(name)
    page.wait_for(f"cluster lease show {name}")
    page.click("Revoke …")
    page.wait_for("This deletes 1 key.")
    page.click("Revoke")
    page.wait_for("This lease has expired or was revoked.")
    page.wait_for("No leases.")


@pytest.mark.slow
@pytest.mark.costly
def test_failures_from_before_the_page_opened_are_shown(dashboard: Dashboard) -> None:
    """A webhook with attempts left has no dead letters, but is not shown as free of failures."""
    page, api = dashboard.page, dashboard.api
    with running_receiver(responding(500)) as receiver:
        definition = {"url": receiver.url, "pattern": "shop.>", "retry_pauses": ["1100ms", "1h"]}
        api("POST", "/webhooks", {"definition": definition, "options": {"name": "shop"}})
        api("POST", "/topics/shop.paid", b"{}")
        page.wait_until(lambda: api("GET", "/webhooks/ep_shop").json["failures"] == 2)
    dashboard.open_screen("overview", "2 in 1 min")
    page.wait_for("the deliveries of 1 webhook keep failing")
    second, first = api("GET", "/webhooks/ep_shop/deliveries").json
    assert 3_600_000 <= second["next_retry_ms"] - second["started_ms"] < 2 * 3_600_000
    assert "next_retry_ms" not in first
    dashboard.open_screen("webhooks?webhook=ep_shop", "failed in a row\n2\nnext retry\nin 1 h")
    assert page.text().count("shop.paid") == 2
    dashboard.open_screen("overview", "Open the runbook")
    page.click("Open the runbook")
    page.wait_for("Next step")


@pytest.mark.slow
@pytest.mark.costly
def test_an_edit_changes_only_the_headers_that_were_edited(dashboard: Dashboard) -> None:
    """Changes that others make while the dialog is open are kept."""
    page, api = dashboard.page, dashboard.api
    headers = {"X-Kept": "1", "X-Mine": "1", "X-Theirs": "1"}
    definition = {"url": "http://127.0.0.1:1/", "pattern": "shop.>", "headers": headers}
    api("POST", "/webhooks", {"definition": definition, "options": {"name": "shop"}})
    dashboard.open_screen("webhooks?webhook=ep_shop", "Deliveries")
    page.click("Edit …")
    page.fill("Headers", "X-Kept: 1\nX-Theirs: 1\nX-New: 2")
    for theirs in (None, {"X-Kept": "1", "X-Mine": "1", "X-Added": "3"}):
        api("PUT", "/webhooks/ep_shop", {"definition": {"headers": theirs}})
    page.click("Save")
    page.wait_for("ep_shop is saved.")
    saved = api("GET", "/webhooks/ep_shop").json["definition"]["headers"]
    assert saved == {"X-Kept": "1", "X-Added": "3", "X-New": "2"}
