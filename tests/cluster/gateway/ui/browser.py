"""Drive headless Chromium over two pipes with the DevTools protocol.

This needs no driver and no package other than the browser itself.
"""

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

from tests.harness.waiting import TIMEOUT_S, until_sync

PROGRAMS: Final = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
FLAGS: Final = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync",
    "--disable-background-networking", "--disable-component-update", "--remote-debugging-pipe",
    # Each of the browser's own pages would start a renderer process.
    "--no-startup-window", "--disable-extensions",
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,SpareRendererForSitePerProcess",
)  # fmt: skip
_READ_BY_BROWSER: Final = 3
_WRITTEN_BY_BROWSER: Final = 4


def find_browser() -> str | None:
    """Return the browser in TREMULA_BROWSER, or else one from the PATH."""
    named = os.environ.get("TREMULA_BROWSER")
    return named or next(filter(None, map(shutil.which, PROGRAMS)), None)


class Page:
    """A browser tab."""

    def __init__(self, commands: int, messages: int) -> None:
        self._commands, self._messages = commands, messages
        self._buffer = b""
        self._last_id = 0
        self._session: str | None = None
        self.console_errors: list[str] = []
        """Script errors, console warnings and policy violations."""
        self.failed_requests: list[str] = []
        """Requests that failed."""
        self.requested_urls: list[str] = []
        """The URLs of all requests, redirects and WebSockets."""

    def open_tab(self) -> None:
        """Open the tab."""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")
        self.call("Emulation.setScrollbarsHidden", hidden=True)

    def call(self, method: str, **parameters: Any) -> Any:
        """Send a DevTools command and return its result."""
        self._last_id += 1
        message = {"id": self._last_id, "method": method, "params": parameters}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        deadline = monotonic() + TIMEOUT_S
        while True:
            received = self._next_message(deadline, method)
            if received.get("id") == message["id"]:
                if "error" in received:
                    raise RuntimeError(f"{method}: {received['error']['message']}")
                return received["result"]
            self._record_event(received)

    def _next_message(self, deadline: float, method: str) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            if not select.select([self._messages], [], [], max(0.0, deadline - monotonic()))[0]:
                raise TimeoutError(method)
            part = os.read(self._messages, 1 << 20)
            if not part:
                raise EOFError("the browser has exited")
            self._buffer += part
        line, _, self._buffer = self._buffer.partition(b"\0")
        found: dict[str, Any] = json.loads(line)
        return found

    def _record_event(self, received: dict[str, Any]) -> None:
        match received:
            case {"method": "Network.requestWillBeSent", "params": {"request": {"url": url}}}:
                self.requested_urls.append(url)
            case {"method": "Network.webSocketCreated", "params": {"url": url}}:
                self.requested_urls.append(url)
            case {"method": "Runtime.exceptionThrown", "params": {"exceptionDetails": details}}:
                thrown = details.get("exception", {}).get("description")
                self.console_errors.append(thrown or details["text"])
            case {"method": "Runtime.consoleAPICalled", "params": {"type": "error" | "warning"}}:
                self.console_errors.append(str(received["params"]["args"]))
            case {"method": "Log.entryAdded", "params": {"entry": {"level": "error"} as entry}}:
                list_ = (
                    self.failed_requests if entry["source"] == "network" else self.console_errors
                )
                list_.append(f"{entry['text']} {entry.get('url', '')}")

    def close(self) -> None:
        """Close the browser."""
        self._session = None
        self.call("Browser.close")

    def open(self, url: str) -> None:
        """Navigate to a URL without waiting for the page to load."""
        self.call("Page.navigate", url=url)

    def set_viewport(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        """Set the window size and the preferred colour scheme."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=1, mobile=False,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def evaluate(self, script: str) -> Any:
        """Evaluate an expression in the page, awaiting it if it is a promise."""
        received = self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        if "exceptionDetails" in received:
            raise AssertionError(received["exceptionDetails"]["exception"].get("description"))
        return received["result"].get("value")

    def text(self) -> str:
        """Return the visible text of the page."""
        found: str = self.evaluate("document.body?.innerText ?? ''")
        return found

    def wait_for(self, text: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the page shows `text`."""
        self.wait(f"document.body?.innerText.includes({json.dumps(text)})", timeout_s)

    def wait(self, condition: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until an expression is true."""
        self.wait_until(lambda: self.evaluate(f"Boolean({condition})"), condition, timeout_s)

    def wait_until(
        self, condition: Callable[[], Any], description: str = "", timeout_s: float = TIMEOUT_S
    ) -> None:
        """Wait for a condition. On timeout, the error includes the page's text."""
        until_sync(
            condition,
            lambda: f"{description}\n{self.text()}\n{self.console_errors}",
            timeout_s=timeout_s,
        )

    def unnamed_controls(self) -> list[str]:
        """Return the roles of the controls that have no accessible name."""
        roles = ("button", "link", "textbox", "combobox", "checkbox", "table", "progressbar")
        nodes = self.call("Accessibility.getFullAXTree")["nodes"]
        return [
            node["role"]["value"]
            for node in nodes
            if not node["ignored"]
            and node["role"]["value"] in roles
            and not node.get("name", {}).get("value")
        ]

    def click(self, label: str) -> None:
        """Wait for the first visible button or link with this label, and click it."""
        named = json.dumps(label)
        found = f"""[...(document.querySelector("dialog[open]") ?? document)
            .querySelectorAll("button, a, summary")].find((each) => each.offsetParent
            && !each.disabled && [each.innerText.trim(), each.ariaLabel].includes({named}))"""
        # In one script, because the page may redraw between two.
        self.wait(f"((control) => (control?.click(), control))({found})")

    def fill(self, label: str, value: str) -> None:
        """Set the value of the field with this label."""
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
        """Toggle the checkbox with this label in the open dialog."""
        found = f"""[...document.querySelectorAll("dialog[open] label")].find((each) =>
            each.textContent === {json.dumps(label)})"""
        self.wait(found)
        self.evaluate(f"{found}.querySelector('input').click()")

    def screenshot(self, file: Path, *, full_page: bool = False) -> None:
        """Save a screenshot of the window, or of the whole page."""
        received = self.call(
            "Page.captureScreenshot", format="png", captureBeyondViewport=full_page
        )
        file.write_bytes(base64.b64decode(received["data"]))


@contextmanager
def running_browser(program: str, profile: Path, *flags: str) -> Iterator[Page]:
    """Start a browser with an empty profile, and yield its tab."""
    for_browser, commands = _pipe()
    messages, by_browser = _pipe()

    def arrange() -> None:
        os.dup2(for_browser, _READ_BY_BROWSER)
        os.dup2(by_browser, _WRITTEN_BY_BROWSER)

    root = ["--no-sandbox"] if os.geteuid() == 0 else []  # required when running as root
    command = [program, *FLAGS, *flags, *root, f"--user-data-dir={profile}"]
    process = subprocess.Popen(
        command, preexec_fn=arrange, close_fds=False, stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(for_browser)
    os.close(by_browser)
    try:
        page = Page(commands, messages)
        page.open_tab()
        yield page
    finally:
        page.close()
        process.wait(TIMEOUT_S)
        os.close(commands)
        os.close(messages)


def _pipe() -> tuple[int, int]:
    """Create a pipe whose descriptors do not collide with the browser's fixed ones."""
    ends = os.pipe()
    moved = [fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 10) for end in ends]
    for end in ends:
        os.close(end)
    return moved[0], moved[1]
