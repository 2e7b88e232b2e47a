"""The chat bot: /remember TEXT and /recall WORD, in Telegram and in Discord.

The nodes run these functions. Discord calls the cluster (see memory.toml), and `python3 chat.py`
fetches messages from Telegram.
"""

import http.client
import json
import os
import time
import urllib.error
import urllib.request
from typing import Any

from tremula import (
    Effect,
    HookContext,
    JobContext,
    Store,
    TremulaError,
    hook,
    job,
    open_client,
    respond,
    submit,
)

API = os.environ.get("TELEGRAM_API", "https://api.telegram.org")
TOKEN = os.environ.get("TELEGRAM_TOKEN", "")
# The network or an error status, a truncated response, and a body that is not the expected JSON.
TRANSIENT_ERRORS = (OSError, http.client.HTTPException, ValueError, KeyError, TypeError)


def notes(store: Store) -> list[tuple[str, str]]:
    """Return the name and the text of each note."""
    return [
        (key.removeprefix("notes/"), value.decode(errors="replace"))
        for key, value in store.range(prefix="notes/", type=bytes).items()
    ]


def obey(store: Store, command: str, text: str, name: str) -> str:
    """Run a command, and return the reply. `name` is used for a new note."""
    if command == "remember" and text:
        store.put(f"notes/{name}", text)
        return "I will remember that."
    if command == "recall" and text:
        found = [note for _, note in notes(store) if text.lower() in note.lower()]
        return "\n".join(found)[:2000] or "I know nothing about that."  # Discord's limit
    return "Say /remember TEXT or /recall WORD."


@hook("discord.command", start="earliest")  # including earlier events
def discord(context: HookContext, interaction: dict[str, Any]) -> Effect:
    """Reply to a Discord command. Discord waits for at most three seconds."""
    command = interaction["data"]
    text = " ".join(str(option["value"]) for option in command.get("options", []))
    reply = obey(context.store, command["name"], text, f"discord-{interaction['id']}")
    return respond(context.event, reply)


@hook("telegram.update", start="earliest")
def hear(context: HookContext, update: dict[str, Any]) -> Effect | None:
    """Handle a Telegram message. The note and the reply are committed atomically, once."""
    message = update.get("message", {})
    command, text = [*message.get("text", "").split(maxsplit=1), "", ""][:2]
    if not command.startswith("/"):
        return None
    chat = message["chat"]["id"]
    if context.store.get(f"people/{chat}", bytes) is None:  # anyone can message a bot
        return submit(say, chat, f"Who are you? cluster kv put people/{chat} NAME")
    command = command[1:].partition("@")[0]  # in groups it is /recall@name_of_the_bot
    name = f"telegram-{chat}-{message['message_id']}"
    return submit(say, chat, obey(context.store, command, text, name))


@job("telegram")
def say(job: JobContext, chat_id: int, text: str) -> None:
    """Send a message. If Telegram is unavailable, the job is retried."""
    telegram("sendMessage", chat_id=chat_id, text=text[:4096])  # API limit


def telegram(method: str, **arguments: object) -> Any:
    """Call a method of https://core.telegram.org/bots/api."""
    request = urllib.request.Request(
        f"{API}/bot{TOKEN}/{method}",
        json.dumps(arguments).encode(),
        {"Content-Type": "application/json"},
    )
    try:
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)["result"]
    except urllib.error.HTTPError as error:
        error.close()  # it holds the connection
        raise


def fetch() -> None:
    """Publish incoming messages. Telegram resends unconfirmed messages and the cluster deduplicates
    them by id, so each becomes one event even if this program crashes."""
    offset = 0
    with open_client() as client:
        while True:
            try:
                for update in telegram("getUpdates", offset=offset, timeout=25):
                    name = f"telegram-{update['update_id']}"
                    client.publish("telegram.update", json.dumps(update), message_id=name)
                    offset = update["update_id"] + 1
            except (*TRANSIENT_ERRORS, TremulaError) as error:
                print(f"telegram: {type(error).__name__}: {error}", flush=True)
                time.sleep(5)


if __name__ == "__main__":
    fetch()
