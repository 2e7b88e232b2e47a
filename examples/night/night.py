"""Export all orders every night, and send an email if the export fails permanently."""

import csv
import json
import os
import smtplib
from email.message import EmailMessage
from pathlib import Path
from typing import Any

from tremula import AsyncJobContext, GiveUp, HookContext, Schedule, hook, job

FOLDER = Path(__file__).with_name("exports")  # must be shared: any node may run the job
HOST, PORT = os.environ.get("SMTP", "127.0.0.1:7402").split(":")
COLUMNS = ("id", "item", "price")


@job("night", timeout="1h", schedule=Schedule("30 2 * * *", zone="Europe/Riga"))
async def export(job: AsyncJobContext) -> dict[str, object]:
    """Write the export. Exceptions are retried, because errors such as a full disk can pass."""
    if not FOLDER.is_dir():
        raise GiveUp(f"there is no folder {FOLDER}")  # a retry would not help
    rows = 0
    part = FOLDER / "orders.part"  # readers must never see a partial export
    with part.open("w", newline="") as file:
        table = csv.DictWriter(file, COLUMNS, restval="", extrasaction="ignore")
        table.writeheader()
        async for entry in job.client.every_key("orders/"):
            number = entry.key.removeprefix("orders/")
            try:
                table.writerow({"id": number, **json.loads(entry.value or b"")})
            except (TypeError, ValueError) as error:
                raise GiveUp(f"{entry.key} is no order: {error}") from error
            rows += 1
    part.replace(FOLDER / "orders.csv")
    return {"orders": rows}


@hook("hooks.job.dead", filter='data.queue == "night"')
def tell(context: HookContext, failed: dict[str, Any]) -> None:
    """Send an email. Its id stays the same if the node crashes and it is sent again."""
    mail = EmailMessage()
    mail["From"], mail["To"] = "night@example.com", "ops@example.com"
    mail["Subject"] = f"{failed['name']} failed"
    mail["Message-ID"] = f"<{context.event_id}@example.com>"
    mail.set_content(
        f"{failed['error']}\n\nOnce it is fixed: cluster job retry night --state dead\n"
    )
    with smtplib.SMTP(HOST, int(PORT), timeout=3) as server:
        server.send_message(mail)
