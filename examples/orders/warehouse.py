"""Simulate the warehouse: verify each webhook's signature and print the packed order."""

import base64
import hmac
import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

SECRET = (Path(__file__).with_name(".tremula") / "warehouse.secret").read_text().strip()


class Warehouse(BaseHTTPRequestHandler):
    """Acknowledges each order with 204, so that it is not sent again."""

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.is_signed(body):
            print("warehouse:", json.loads(body)["data"], flush=True)
        self.send_response(204 if self.is_signed(body) else 401)
        self.end_headers()

    def is_signed(self, body: bytes) -> bool:
        """Verify a Standard Webhooks signature, as the `standardwebhooks` package does."""
        head = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}."
        key = base64.b64decode(SECRET.removeprefix("whsec_"))
        right = base64.b64encode(hmac.digest(key, head.encode() + body, "sha256")).decode()
        shown = self.headers["webhook-signature"].split()
        return any(hmac.compare_digest(each, f"v1,{right}") for each in shown)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""


HTTPServer(("127.0.0.1", 7401), Warehouse).serve_forever()
