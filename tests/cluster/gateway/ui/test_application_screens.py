"""The map, a key's story and a hook's page, in a real browser."""

from collections.abc import Iterator
from itertools import combinations
from pathlib import Path

import pytest

from tests.cluster.gateway.ui.browser import Page
from tests.cluster.gateway.ui.dashboard import (
    MARKUP,
    WIDTHS,
    Dashboard,
    DashboardWithTokens,
    first_cells,
)
from tests.harness.cli_node import run, running_node
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import TIMEOUT_S
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess

pytestmark = pytest.mark.slow

CODE = """
import logging
from tremula import Decline, HookGroup, hook, open_client, publish_later

seats = HookGroup("seats")

@seats.hook("seats.reserve")
def reserve(context, guest: str):
    if context.store.get("prices/seat", int) is None:
        with open_client() as client:
            client.put("prices/seat", 20)  # so the first attempt conflicts
    logging.warning("reserving for %s", guest)
    context.store.put(f"bookings/{context.key}", guest)
    return publish_later("seats.release", b"", key=context.key, delay="1h", name="hold")

@seats.hook("seats.release")
def release(context):
    if context.key == "C-3":
        raise Decline("not reserved")
    return "released"

@hook(keys="bookings/", name="mirror")
def mirror(context, change):
    raise OSError("the database is down")

def reset(context):
    raise OSError("not now")

@hook(keys="prices/", name="report", on_reset=reset, filter="json > 0")
def report(context, change):
    pass
"""
BOXES = "[...document.querySelectorAll('.map a')]"
# Fit two diagrams into a frame that overflows. They share a row only if it has no scrollbar.
OVERFLOW_AFTER_FIT = """import("./zoom.js").then(({ Zoom }) => {
  const frame = Object.assign(document.createElement("div"), { className: "map" });
  document.body.prepend(frame);
  const draw = (diagrams) => frame.replaceChildren(...diagrams.map(({ properties }) => {
    const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    for (const name of ["width", "height"]) svg.setAttribute(name, properties[name]);
    return svg;
  }));
  const { paddingLeft, columnGap, maxHeight } = getComputedStyle(frame);
  const free = frame.offsetWidth - 2 * parseFloat(paddingLeft) - parseFloat(columnGap);
  const properties = { width: free / 2 - 2, height: 0.7 * parseFloat(maxHeight) };
  const diagram = { properties, children: [] };
  draw([diagram, diagram, diagram]);
  const zoom = new Zoom();
  zoom.measure();
  draw(zoom.frame([diagram, diagram]).children);
  const found = [frame.offsetWidth > frame.clientWidth, frame.scrollHeight - frame.clientHeight];
  frame.remove();
  return found;
})"""


@pytest.fixture
def shop(tmp_path: Path, browser: Page, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dashboard]:
    """Run the hooks of CODE in a worker."""
    (tmp_path / "shop.py").write_text(CODE)
    (port,) = free_port_numbers(1)
    with (
        running_node(tmp_path) as endpoint,
        WorkerProcess(endpoint, tmp_path, *SUPERVISED, "shop") as worker,
        gateway_process(endpoint, f"127.0.0.1:{port}"),
    ):
        monkeypatch.setenv("TREMULA_ENDPOINTS", endpoint)
        worker.wait_for(HOOKS_READY)
        yield Dashboard(browser, port)
        assert browser.console_errors == []


def box_labels(page: Page) -> set[str]:
    return set(page.evaluate(f"{BOXES}.map((box) => box.ariaLabel)"))


def select_box(page: Page, label: str) -> None:
    box = f"{BOXES}.find((box) => box.ariaLabel === '{label}')"
    page.wait(f"{box}?.dispatchEvent(new MouseEvent('click'))")
    page.wait_for("The flow through")


def check_screen(page: Page, command: str) -> None:
    """Check that the screen shows a command that works, is accessible and fits every window."""
    page.wait_for(f"cluster {command}")
    assert run(*command.split()).code == 0
    assert page.unnamed_controls() == []
    assert page.evaluate("document.querySelectorAll('main img, main b').length") == 0
    for width in WIDTHS:
        page.set_viewport(width)
        assert page.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0, width


def check_zoom(page: Page) -> None:
    fits = "(map => map.scrollWidth <= map.clientWidth)(document.querySelector('.map'))"
    page.set_viewport(min(WIDTHS))
    for button, condition in (("Actual size", f"!{fits}"), ("Fit", fits), ("Zoom in", f"!{fits}")):
        page.click(button)
        page.wait(condition)
    page.click("Fit")
    page.set_viewport(max(WIDTHS))
    page.wait_for("100%")
    page.call("Emulation.setScrollbarsHidden", hidden=False)
    assert page.evaluate(OVERFLOW_AFTER_FIT) == [True, 0]
    page.call("Emulation.setScrollbarsHidden", hidden=True)


def check_map(shop: Dashboard) -> None:
    page = shop.page
    shop.open_screen("map", "bookings/")
    page.click("Export as Mermaid")
    page.wait_for("flowchart LR")
    check_screen(page, "hook map --mermaid")
    check_zoom(page)
    page.fill("Search the map", "RELEASE")
    page.click("Search")
    page.wait_until(lambda: "hook mirror" not in box_labels(page))
    assert "hook seats.release" in box_labels(page)
    page.click("Map")
    select_box(page, "hook mirror")
    flow = {"topic seats.reserve", "hook seats.reserve", "keys bookings/", "hook mirror"}
    assert box_labels(page) == flow
    page.click("Open the hook")


def check_hook_pages(shop: Dashboard) -> None:
    page = shop.page
    page.wait_for("and none remain. Retrying 1 key.")
    page.wait_for("Last error")
    page.wait(f"{first_cells('Failing keys')} === 'bookings/A-1'")
    check_screen(page, "hook info mirror")
    shop.open_screen("handlers?handler=report", "Pass 1 waits for the on_reset function.")
    (warning,) = shop.api("GET", "/handlers/report").json["warnings"]
    assert warning in page.text()
    assert page.evaluate("document.querySelector('progress').position") == 0
    shop.open_screen("handlers?handler=seats", "not counting 1 conflict")
    assert page.evaluate("document.querySelectorAll('.chart .dot').length") == 3
    assert page.evaluate("document.querySelectorAll('main .bad, main .problem').length") == 0
    page.wait_for(f"reserving for {MARKUP}")
    check_screen(page, "hook history seats")


def check_story(shop: Dashboard) -> None:
    page = shop.page
    page.click("A-1")
    page.wait_for("reserve() of seats\ndone")
    page.wait_for(f"write\nbookings/A-1\n{MARKUP}")
    page.wait_for("hold\tseats.release\tseats")
    check_screen(page, "hook story A-1")
    page.click("bookings/A-1")
    page.wait_for("by hook:seats")
    revision = shop.api("GET", "/kv?key=bookings/A-1", Accept="application/json").json["revision"]
    page.click(str(revision))
    page.wait_for("by\nhook:seats")
    for number in range(21):
        shop.api("POST", "/topics/seats.viewed?key=B-2", f"view {number:02}".encode())
    shop.open_screen("story?key=B-2", "cluster hook story B-2")  # the last screen has them too
    page.wait_for("view 20")
    assert page.text().index("view 19") < page.text().index("view 20")
    page.click("Older")
    page.wait_for("view 00")
    assert "view 20" not in page.text()
    page.fill("Key", "A-1")
    page.click("Show")
    page.wait("location.hash === '#/story?key=A-1'")


def check_outcomes(shop: Dashboard) -> None:
    for key in ("C-3", "C-4"):
        options = ("--topic", "seats.release", "--key", key, "--timeout", f"{TIMEOUT_S:g}s")
        run("hook", "call", "seats", *options)
    assert 'release: ended\n    returned: "released"' in run("hook", "story", "C-4").out
    story = run("hook", "story", "C-3").out
    assert "release: ended\n    declined: not reserved" in story
    assert "declined: not reserved" in run("hook", "history", "seats").out
    explained = run("hook", "explain", story.split()[0]).out
    assert "\t-\trelease\tdeclined: not reserved\n" in explained, "only a last column is added"
    shop.open_screen("story?key=C-3", "declined\nreason\nnot reserved")
    shop.open_screen("handlers?handler=seats", '"released"')
    shop.page.wait_for("declined")


def check_grants(shop: Dashboard) -> None:
    page = shop.page
    grants = ["handlers.manage:seats", "topics.read:seats.>"]
    shop.sign_in(DashboardWithTokens(shop).token("team", grants=grants))
    page.wait_for("reserve() of seats")
    assert "bookings/" not in page.text()
    shop.open_screen("map", "Export as Mermaid")
    assert "hook seats.reserve" in box_labels(page)
    assert "hook mirror" not in box_labels(page)
    shop.open_screen("handlers?handler=seats", "Recent attempts")
    assert [each for each in page.failed_requests if "status of 403" in each] == []


@pytest.mark.costly
def test_the_map_leads_to_a_hook_and_to_the_story_of_a_key(shop: Dashboard) -> None:
    """A conflict is not shown as a failure, and a narrow token sees only its part."""
    options = ("--topic", "seats.reserve", "--key", "A-1", "--timeout", f"{TIMEOUT_S:g}s")
    called = run("hook", "call", "seats", MARKUP, *options)
    assert called.code == 0, called.err
    check_map(shop)
    check_hook_pages(shop)
    check_outcomes(shop)
    check_story(shop)
    check_grants(shop)


@pytest.mark.costly
def test_a_map_of_50_hooks_is_readable(dashboard: Dashboard) -> None:
    """With cycles, shared prefixes and long names, no boxes overlap and each holds its text."""
    page = dashboard.page
    dashboard.open_screen("map", "Nothing to draw yet.")
    boxes = page.evaluate("""(async () => {
        const { diagram } = await import("./diagram.js");
        const { h, render } = await import("./dom.js");
        const edges = [...Array(50).keys()].flatMap((number) => {
            const hook = `hook ${number}${"w".repeat(number)}`;
            return [
                { source: `topic ${number % 20}`, target: hook },
                { source: hook, target: `topic ${(number * 7) % 23}` },
                { source: hook, target: `keys ${number % 3}` },
                { source: hook, target: hook },
            ].map((edge) => ({ ...edge, count: 1, rate: 1 }));
        });
        const ids = new Set(edges.flatMap((edge) => [edge.source, edge.target]));
        const kinds = ["hook", "queue", "workflow"];
        const nodes = [...ids].map((id, index) => (
            { id, name: id, kind: kinds[index % 3], rate: 1, lag: 0, dead_letters: 888_000 }
        ));
        const svg = diagram({ nodes, edges }, null, () => "#");
        render(document.querySelector("main"), h("div", { class: "map" }, svg));
        return [...document.querySelectorAll(".map a")].map((box) => ({
            ...box.getBoundingClientRect().toJSON(),
            overflow: box.getBBox().width - box.querySelector("rect").getBBox().width,
            space: box.querySelector(".status").getBoundingClientRect().left
                - box.querySelector(".kind").getBoundingClientRect().right,
        }));
    })()""")
    assert len(boxes) == 50 + 23 + 3
    assert all(box["overflow"] == 0 and box["height"] >= 60 for box in boxes)
    assert min(box["space"] for box in boxes) > 0, "between the kind and the status"
    for one, other in combinations(boxes, 2):
        gap_x = max(one["left"], other["left"]) - min(one["right"], other["right"])
        gap_y = max(one["top"], other["top"]) - min(one["bottom"], other["bottom"])
        assert max(gap_x, gap_y) > 0, (one, other)
