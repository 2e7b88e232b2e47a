"""Send an order in Shopify's webhook format. Usage: python3 shop.py ID [CARD]"""

import base64
import hmac
import json
import os
import sys
import urllib.error
import urllib.request
from pathlib import Path

GATEWAY = os.environ.get("GATEWAY", "http://127.0.0.1:7473")
SECRET = Path(__file__).with_name(".tremula") / "shop.secret"

if not sys.argv[1:] or not sys.argv[1].isdecimal():
    sys.exit("usage: python3 shop.py ID [CARD], where ID is a number")
number, card = int(sys.argv[1]), (sys.argv[2:] or ["valid"])[0]
body = json.dumps({"id": number, "items": ["tea"], "card": card}).encode()
signature = hmac.digest(SECRET.read_text().strip().encode(), body, "sha256")
headers = {
    "Content-Type": "application/json",
    "X-Shopify-Topic": "orders/create",
    "X-Shopify-Hmac-SHA256": base64.b64encode(signature).decode(),
}
request = urllib.request.Request(f"{GATEWAY}/hooks/shop", body, headers)
try:
    with urllib.request.urlopen(request) as answer:
        print(f"order {number} sent, answer {answer.status}")
except urllib.error.URLError as error:
    sys.exit(f"{GATEWAY}: {error}. ./run shows the dashboard's address: GATEWAY=http://HOST:PORT")
