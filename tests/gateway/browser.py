"""A real browser for tests: headless Chromium, driven over two pipes by its DevTools protocol.

It needs no driver and no package beside the browser itself.
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import select
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Any, Final

from tests.waiting import until_sync

PROGRAMS: Final = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
FLAGS: Final = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync",
    "--disable-background-networking", "--disable-component-update", "--hide-scrollbars",
    "--remote-debugging-pipe",
)  # fmt: skip
PATIENCE_S: Final = 30.0
_READ_BY_BROWSER: Final = 3
_WRITTEN_BY_BROWSER: Final = 4


def find_browser() -> str | None:
    """The browser to use: that of TREMULA_BROWSER, or one of the PATH."""
    named = os.environ.get("TREMULA_BROWSER")
    return named or next(filter(None, map(shutil.which, PROGRAMS)), None)


class Page:
    """One tab."""

    def __init__(self, commands: int, messages: int) -> None:
        self._commands, self._messages = commands, messages
        self._rest = b""
        self._numbers = 0
        self._session: str | None = None
        self.complaints: list[str] = []
        """What the browser had to say about the page: errors, and violations of its policy."""
        self.refusals: list[str] = []
        """Requests that failed."""

    def begin(self) -> None:
        """Open the tab."""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **parameters: Any) -> Any:
        """One command of the protocol, and its result."""
        self._numbers += 1
        message = {"id": self._numbers, "method": method, "params": parameters}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        deadline = monotonic() + PATIENCE_S
        while True:
            told = self._next(deadline, method)
            if told.get("id") == message["id"]:
                if "error" in told:
                    raise RuntimeError(f"{method}: {told['error']['message']}")
                return told["result"]
            self._note(told)

    def _next(self, deadline: float, method: str) -> dict[str, Any]:
        while b"\0" not in self._rest:
            if not select.select([self._messages], [], [], max(0.0, deadline - monotonic()))[0]:
                raise TimeoutError(method)
            part = os.read(self._messages, 1 << 20)
            if not part:
                raise EOFError("the browser has ended")
            self._rest += part
        line, _, self._rest = self._rest.partition(b"\0")
        found: dict[str, Any] = json.loads(line)
        return found

    def _note(self, told: dict[str, Any]) -> None:
        match told:
            case {"method": "Runtime.exceptionThrown", "params": {"exceptionDetails": details}}:
                thrown = details.get("exception", {}).get("description")
                self.complaints.append(thrown or details["text"])
            case {"method": "Runtime.consoleAPICalled", "params": {"type": "error" | "warning"}}:
                self.complaints.append(str(told["params"]["args"]))
            case {"method": "Log.entryAdded", "params": {"entry": {"level": "error"} as entry}}:
                list_ = self.refusals if entry["source"] == "network" else self.complaints
                list_.append(f"{entry['text']} {entry.get('url', '')}")

    def close(self) -> None:
        """End the browser."""
        self._session = None
        self.call("Browser.close")

    def open(self, url: str) -> None:
        """Go to an address; what it shows comes later."""
        self.call("Page.navigate", url=url)

    def size(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        """The size of the window, and what the system prefers."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=1, mobile=False,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def evaluate(self, script: str) -> Any:
        """The value of an expression in the page; a promise is awaited."""
        told = self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        if "exceptionDetails" in told:
            raise AssertionError(told["exceptionDetails"]["exception"].get("description"))
        return told["result"].get("value")

    def text(self) -> str:
        """What one can read on the page."""
        found: str = self.evaluate("document.body?.innerText ?? ''")
        return found

    def wait_for(self, text: str, patience_s: float = PATIENCE_S) -> None:
        """Wait until the page shows a text."""
        self.wait(f"document.body?.innerText.includes({json.dumps(text)})", patience_s)

    def wait(self, condition: str, patience_s: float = PATIENCE_S) -> None:
        """Wait until an expression is true."""
        self.wait_until(lambda: self.evaluate(f"Boolean({condition})"), condition, patience_s)

    def wait_until(
        self, is_so: Callable[[], Any], what: str = "", patience_s: float = PATIENCE_S
    ) -> None:
        """Wait for anything; what the page shows is said if it never comes."""
        until_sync(is_so, lambda: f"{what}\n{self.text()}\n{self.complaints}", timeout_s=patience_s)

    def unnamed(self) -> list[str]:
        """What a screen reader would say nothing of: controls without a name, by their role."""
        roles = ("button", "link", "textbox", "combobox", "checkbox", "table", "progressbar")
        nodes = self.call("Accessibility.getFullAXTree")["nodes"]
        return [
            node["role"]["value"]
            for node in nodes
            if not node["ignored"]
            and node["role"]["value"] in roles
            and not node.get("name", {}).get("value")
        ]

    def press(self, label: str) -> None:
        """Press the first button or link that is seen and named so, once it is there."""
        named = json.dumps(label)
        found = f"""[...(document.querySelector("dialog[open]") ?? document)
            .querySelectorAll("button, a, summary")].find((each) => each.offsetParent
            && !each.disabled && [each.innerText.trim(), each.ariaLabel].includes({named}))"""
        self.wait(found)
        self.evaluate(f"{found}.click()")

    def fill(self, label: str, value: str) -> None:
        """Type into the field that is labelled so."""
        found = f"""[...(document.querySelector("dialog[open]") ?? document)
            .querySelectorAll("input, textarea, select")].find((each) => [each.ariaLabel,
            each.closest("label")?.firstChild.textContent].includes({json.dumps(label)}))"""
        self.wait(found)
        self.evaluate(f"""(() => {{
            const field = {found};
            field.value = {json.dumps(value)};
            for (const kind of ["input", "change"])
                field.dispatchEvent(new Event(kind, {{bubbles: true}}));
        }})()""")

    def tick(self, label: str) -> None:
        """Change the box that is labelled so, in the dialog that is open."""
        found = f"""[...document.querySelectorAll("dialog[open] label")].find((each) =>
            each.textContent === {json.dumps(label)})"""
        self.wait(found)
        self.evaluate(f"{found}.querySelector('input').click()")

    def shoot(self, file: Path, *, whole: bool = False) -> None:
        """A picture of the window, or of the whole page."""
        told = self.call("Page.captureScreenshot", format="png", captureBeyondViewport=whole)
        file.write_bytes(base64.b64decode(told["data"]))


@contextmanager
def running_browser(program: str, profile: Path) -> Iterator[Page]:
    """A browser with an empty profile, and its tab."""
    for_browser, commands = _pipe()
    messages, by_browser = _pipe()

    def arrange() -> None:
        os.dup2(for_browser, _READ_BY_BROWSER)
        os.dup2(by_browser, _WRITTEN_BY_BROWSER)

    root = ["--no-sandbox"] if os.geteuid() == 0 else []  # it does not start for root otherwise
    command = [program, *FLAGS, *root, f"--user-data-dir={profile}", "about:blank"]
    process = subprocess.Popen(
        command, preexec_fn=arrange, close_fds=False, stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(for_browser)
    os.close(by_browser)
    try:
        page = Page(commands, messages)
        page.begin()
        yield page
    finally:
        page.close()
        process.wait(PATIENCE_S)
        os.close(commands)
        os.close(messages)


def _pipe() -> tuple[int, int]:
    """Both ends under numbers that the browser's own do not take."""
    ends = os.pipe()
    moved = [fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 10) for end in ends]
    for end in ends:
        os.close(end)
    return moved[0], moved[1]
