"""Test helpers that drive the dashboard in a browser."""

from typing import Any

from tests.cluster.gateway.http_client import Api
from tests.cluster.gateway.ui.browser import Page

WIDTHS = (400, 800, 1280)
MARKUP = "<img src=x onerror=document.title=1><b>bold</b>"


class Dashboard:
    """The dashboard's page, and an API client for the same gateway."""

    def __init__(self, page: Page, port: int) -> None:
        self.page = page
        self.api = Api(port)
        self.url = f"http://127.0.0.1:{port}/ui/"

    def open_screen(self, screen: str, expected_text: str) -> None:
        """Open a screen, and wait for the expected text."""
        self.page.open(f"{self.url}#/{screen}")
        self.page.wait_for(expected_text)

    def sign_in(self, token: str) -> None:
        """Submit a token, and wait for the sign-in form to close."""
        self.page.fill("Token", token)
        self.page.click("Sign in")
        self.page.wait("!document.querySelector('.sign-in')")

    def enabled_actions(self) -> list[str]:
        """Return the labels of the buttons that would open a dialog."""
        buttons = "[...document.querySelectorAll('main button:enabled')]"
        labels = self.page.evaluate(f"{buttons}.map((each) => each.textContent)")
        return [label for label in labels if label.endswith("…")]


class DashboardWithTokens:
    """The dashboard of a cluster with access control, and an admin token."""

    def __init__(self, dashboard: Dashboard) -> None:
        self.dashboard = dashboard
        wanted = {"name": "boss", "roles": ["admin"]}
        self.boss: str = dashboard.api("POST", "/tokens", wanted).json["token"]

    def api(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request as the admin, and return the JSON response."""
        response = self.dashboard.api(method, path, body, Authorization=f"Bearer {self.boss}")
        assert response.status < 300, response
        return response.json

    def token(self, name: str, **rights: list[str]) -> str:
        """Create a token."""
        found: str = self.api("POST", "/tokens", {"name": name, **rights})["token"]
        return found


def first_cells(table: str) -> str:
    """Return an expression for the first line of each row of a table."""
    cells = f"document.querySelectorAll('[aria-label=\"{table}\"] td:first-child')"
    return f"[...{cells}].map((cell) => cell.innerText.split('\\n')[0]).join(' ')"
