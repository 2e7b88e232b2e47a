"""Operate workflow runs through HTTP, the command line and the dashboard of one node."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.features.workflows.dead_runs import dead_run
from tests.cluster.gateway.live import LiveGateway, live_gateway
from tests.cluster.gateway.ui.browser import Page
from tests.cluster.gateway.ui.dashboard import MARKUP, Dashboard
from tests.harness.cli_node import CommandResult, run
from tests.harness.waiting import until_sync

FLOWS = """
from tremula import Decline, GiveUp, On, current_step, hook, job, workflow

declined = set()

def reserve(order):
    if current_step().attempt == 1:
        raise OSError("the warehouse is busy")
    return order

def charge(run_id):
    if run_id not in declined:
        declined.add(run_id)
        raise GiveUp("card declined")

@job("labels")
def label(context):
    if context.payload() == 1:
        raise GiveUp("no address")
    return "printed"

@workflow("orders")
async def fulfil(run, order):
    await run.step("reserve", reserve, order, backoff=["1ms"])
    await run.map("ship", label, range(52), return_exceptions=True)
    got = await run.first("decision", On.signal("approve"), On.event("paid", key="7"), timeout="3d")
    await run.step("charge", charge, run.job_id)
    return got.content()

@hook("stock.take")
def take(context):
    raise Decline("sold out", {"left": 0})

@workflow("sales")
def sell(run, item):
    run.call("reserve", take, key=item)
"""


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveGateway]:
    folder = tmp_path_factory.mktemp("workflows")
    (folder / "flows.py").write_text(FLOWS)
    with live_gateway(folder, '[hooks]\nmodules = ["flows"]\n') as live:
        yield live
        assert live.api("GET", "/health").json["gateway"] == {"faults": 0}


def wait_for_decision(live: LiveGateway, job: int) -> Any:
    def timeline() -> Any:
        found = live.api("GET", f"/queues/orders/runs/{job}").json
        return len(found["entries"]) == 3 and found["is_waiting"] and found

    return until_sync(timeline)


def test_a_run_over_http(live: LiveGateway) -> None:
    """A run starts once per id, is paged, signalled and retried, and bad input is refused."""
    api, url = live.api, "/queues/orders/runs/fulfil%2Fa%2F1"
    start = {"name": "fulfil", "id": "a/1", "input": "7"}
    first, second = (api("POST", "/queues/orders/runs", start) for _ in range(2))
    job = first.json["id"]
    assert (first.status, second.status, second.json["id"]) == (201, 200, job)
    assert live.client.start_workflow("orders/fulfil", "7", id="a/1").id == job
    reused = api("POST", "/queues/orders/runs", {**start, "input": "8"})
    assert (reused.status, reused.json["code"]) == (409, "job_exists")
    assert (
        api("POST", "/queues/orders/runs", {**start, "input": "8", "if_exists": "return"}).status
        == 200
    )
    reserve, ship, _ = wait_for_decision(live, job)["entries"]
    assert (reserve["attempts"], reserve["result"]) == (2, '"7"')
    children = api("GET", f"{url}/children/{ship['number']}?limit=2").json
    assert [child["state"] for child in children] == ["completed", "dead"]

    for _ in range(2):
        api("POST", f"{url}/signals", {"name": "other"}, **{"Idempotency-Key": "once"})
    assert api("POST", f"{url}/signals", {"name": "approve", "value": [1]}).json == {"id": job}
    until_sync(lambda: api("GET", url).json["state"] == "dead")
    page = api("GET", f"{url}?after=2&limit=1").json
    assert (page["signals"], page["more"]) == ({"other": 1}, True)
    assert page["entries"][0]["event"]["data"]["payload"] == "[1]"
    api("POST", "/queues/orders/retry", {"ids": [job]})
    assert live.client.job("orders", job).wait(timeout="60s") == [1]

    assert api("POST", f"{url}/signals", {"name": "late"}).status == 409
    assert api("POST", f"{url}0/signals", {"name": "lost"}).status == 404
    assert api("GET", f"/queues/orders/runs/{'9' * 30}").status == 400
    for wrong in ({"id": ""}, {"id": 7}, {"payload": 1}):
        assert api("POST", "/queues/orders/runs", start | wrong).status == 400


def test_a_run_on_the_command_line(live: LiveGateway) -> None:
    """The commands accept a job ID or NAME/ID, and `show` prints the whole timeline."""

    def workflow(verb: str, *words: str) -> CommandResult:
        environment = {"TREMULA_ENDPOINTS": str(live.node.config.listen.client)}
        return run("workflow", verb, "orders", *words, environment=environment)

    assert "NAME/ID" in workflow("show", "b").err
    assert "expected JSON" in workflow("start", "fulfil", "{oops").err
    job = json.loads(workflow("start", "fulfil", '{"n": 1}', "--id", "b", "--json").out)["id"]
    assert "already exists" in workflow("start", "fulfil", '{"n":1.0}', "--id", "b").out
    assert f"job {job} has this id" in workflow("start", "fulfil", "--id", "b").err
    assert "already exists" in workflow("start", "fulfil", "--id", "b", "--if-exists", "return").out
    wait_for_decision(live, job)
    assert f"{job}\tfulfil\twaiting" in workflow("list").out
    shown = workflow("show", "fulfil/b", "--children", "2").out
    for text in (
        "step reserve: completed after 2 attempts", "attempt 1: OSError: the warehouse is busy",
        'result: {"n": 1}', "51 of 52 completed, 1 failed", "no address", "for signal approve",
        "for event paid with key 7", "until 20",
    ):  # fmt: skip
        assert text in shown
    assert "fulfil/b is waiting" in workflow("retry", "fulfil/b").err
    assert workflow("signal", "fulfil/b", "approve", '"yes"').code == 0
    assert "card declined" in workflow("wait", str(job)).err
    assert workflow("retry", "fulfil/b").code == 0
    assert workflow("wait", "fulfil/b").out == "yes\n"
    entries = json.loads(workflow("show", str(job), "--json").out)["entries"]
    assert entries[2]["event"]["content"] == "yes"

    workflow("start", "fulfil", "--id", "c")
    assert workflow("cancel", "fulfil/c").out == "1 cancelled\n"
    assert "cancelled" in workflow("wait", "fulfil/c").err


def test_the_filter_waiting_selects_suspended_runs(live: LiveGateway) -> None:
    """It spares a run that starts later. The filter `scheduled` selects both."""
    waiting = live.client.start_workflow("orders/fulfil", tags=["filtered"]).id
    later = live.client.submit("orders", "fulfil", None, delay="1h", tags=["filtered"]).id
    wait_for_decision(live, waiting)
    endpoint = str(live.node.config.listen.client)
    for state, expected in (("waiting", [waiting]), ("scheduled", [waiting, later])):
        flags = ("--state", state, "--tag", "filtered", "--json", "-e", endpoint)
        assert [job["id"] for job in run("workflow", "list", *flags).json["jobs"]] == expected
        found = live.api("GET", f"/queues/orders/jobs?state={state}&tag=filtered").json
        assert [job["id"] for job in found] == expected


def test_the_json_of_a_run_is_exact(live: LiveGateway) -> None:
    """Its input keeps a final newline, and a signal keeps all digits."""
    environment = {"TREMULA_ENDPOINTS": str(live.node.config.listen.client)}

    def workflow(verb: str, *words: str) -> CommandResult:
        return run("workflow", verb, "orders", *words, "--json", environment=environment)

    job = workflow("start", "fulfil", '"a"\n').json["id"]
    wait_for_decision(live, job)
    workflow("signal", str(job), "approve", "0.12345678901234567890")
    shown = workflow("show", str(job))
    assert shown.json["job"]["payload"] == '"a"\n'
    assert '"content": 0.12345678901234567890' in shown.out


@pytest.mark.slow
@pytest.mark.costly
def test_a_run_in_the_dashboard(live: LiveGateway, browser: Page) -> None:
    """The timeline links to children, shows user text as text, and signals and retries."""
    page, dashboard = browser, Dashboard(browser, live.api.port)
    handle = live.client.start_workflow("orders/fulfil", MARKUP, id="d")
    wait_for_decision(live, handle.id)
    dashboard.open_screen("runs", "fulfil/d")
    assert "labels" not in page.text()  # the queue of its children, which are plain jobs
    page.click(str(handle.id))
    page.wait_for("signal approve or event paid")
    assert "in 3 d" in page.text()
    assert json.dumps(MARKUP) in page.text()
    page.click("51 of 52 completed, 1 failed")
    page.wait_for("no address")
    page.click("Next children")
    page.wait("document.querySelectorAll('[aria-label=Children] tbody tr').length === 2")
    page.evaluate("document.querySelector('[aria-label=Children] a').click()")
    page.wait_for("cluster job show labels")
    page.click(str(handle.id))  # its parent

    page.click("Signal …")
    page.fill("Value", "9007199254740993")
    page.click("Send")
    page.wait_for("card declined")
    page.click("Retry …")
    page.click("Start now")
    page.wait_for("may start now")
    assert handle.wait(timeout="60s") == 9007199254740993
    assert page.unnamed_controls() == page.console_errors == page.failed_requests == []


@pytest.mark.slow
@pytest.mark.costly
def test_a_call_and_its_run_link_to_each_other(live: LiveGateway, browser: Page) -> None:
    """They do so on the command line and in the dashboard."""
    environment = {"TREMULA_ENDPOINTS": str(live.node.config.listen.client)}
    handle = live.client.start_workflow("sales/sell", "lamp")
    until_sync(lambda: handle.timeline()["state"] == "dead")
    show = f"workflow show sales {handle.id}"
    assert show in run("hook", "story", "lamp", environment=environment).out
    shown = run(*show.split(), environment=environment).out
    assert "call reserve: declined\n    to hook take: stock.take with key lamp" in shown

    Dashboard(browser, live.api.port).open_screen("story?key=lamp", "sold out")
    browser.click(f"sell {handle.id}")
    browser.wait_for(show)
    assert "declined" in browser.text()
    browser.click("lamp")
    browser.wait_for("cluster hook story lamp")
    assert browser.console_errors == browser.failed_requests == []


@pytest.mark.slow
def test_each_route_needs_one_grant_for_its_queue(tmp_path: Path) -> None:
    """Another verb, or the same verb for another queue, is refused."""
    with live_gateway(tmp_path) as live:
        root = live.api("POST", "/tokens", {"name": "root", "roles": ["admin"]}).json["token"]
        tokens = {}
        for verb in ("submit", "read"):
            for queue in ("orders", "other"):
                grant = f"jobs.{verb}:{queue}"
                definition = {"name": f"{verb}-{queue}", "grants": [grant]}
                created = live.api("POST", "/tokens", definition, Authorization=f"Bearer {root}")
                tokens[grant] = f"Bearer {created.json['token']}"

        def check(needed: str, status: int, method: str, path: str, body: Any = None) -> Any:
            responses = {
                grant: live.api(method, f"/queues/orders/runs{path}", body, Authorization=token)
                for grant, token in tokens.items()
            }
            statuses = {grant: each.status for grant, each in responses.items()}
            assert statuses == dict.fromkeys(tokens, 403) | {needed: status}
            return responses[needed].json

        job = check("jobs.submit:orders", 201, "POST", "", {"name": "fulfil"})["id"]
        check("jobs.submit:orders", 200, "POST", f"/{job}/signals", {"name": "approve"})
        check("jobs.read:orders", 200, "GET", f"/{job}")
        assert check("jobs.read:orders", 200, "GET", f"/{job}/children/1") == []
        check("jobs.read:orders", 404, "GET", f"/{job + 1000}/children/1")


@pytest.mark.slow
def test_the_dashboard_cancels_the_children_of_a_dead_run(live: LiveGateway, browser: Page) -> None:
    """It names them."""
    job, child = dead_run(live.client.request, "dying", "pay")
    Dashboard(browser, live.api.port).open_screen(f"jobs?queue=dying&job={job}", "its children")
    browser.click("Cancel its children …")
    browser.click("Cancel the children")
    browser.wait_for(f"Cancelled: charge {child} of run {job}.")
    until_sync(lambda: live.client.job("pay", child).info()["state"] == "cancelled")
    assert browser.console_errors == []
