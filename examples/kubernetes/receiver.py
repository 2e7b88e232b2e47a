"""Verify each webhook's signature, and print the ConfigMap that changed."""

import base64
import hmac
import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

SECRET = (Path(__file__).with_name(".tremula") / "webhook.secret").read_text().strip()


class Receiver(BaseHTTPRequestHandler):
    """Acknowledges each signed event with 204, so that it is not sent again."""

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if is_signed := self.is_signed(body):
            change = json.loads(body)["data"]
            name = change["key"].rpartition("/")[2]
            content = json.loads(change["value"]).get("data") if "value" in change else "deleted"
            print(f"signed webhook: ConfigMap {name}: {content}", flush=True)
        self.send_response(204 if is_signed else 401)
        self.end_headers()

    def is_signed(self, body: bytes) -> bool:
        """Verify a Standard Webhooks signature, as the `standardwebhooks` package does."""
        head = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}."
        key = base64.b64decode(SECRET.removeprefix("whsec_"))
        digest = base64.b64encode(hmac.digest(key, head.encode() + body, "sha256")).decode()
        signatures = self.headers.get("webhook-signature", "").split()
        return any(hmac.compare_digest(each, f"v1,{digest}") for each in signatures)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""


HTTPServer(("127.0.0.1", 7402), Receiver).serve_forever()
