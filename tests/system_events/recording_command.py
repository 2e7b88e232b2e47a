"""A command that records each event of its batch, in the format of `recording_handler.py`.

It takes all event data from standard input.
"""

import json
import os
import sys


def main() -> None:
    path = os.path.join(os.environ["RECORDS"], os.environ["TREMULA_HOOK_HANDLER"])
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    for line in sys.stdin:
        event = json.loads(line)
        revision = event["id"].rpartition("-")[2]
        mark = "1" if event.get("triggered") else "-"
        os.write(file, f"{revision} {event['type']} {mark} {os.environ['NODE']}\n".encode())


if __name__ == "__main__":
    main()
