"""The chat bot: /remember TEXT and /recall WORD, in Telegram and in Discord.

The nodes run these functions. Discord calls the cluster (see memory.toml), and `python3 chat.py`
fetches messages from Telegram.
"""

import http.client
import json
import os
import time
import urllib.request
from typing import Any

from tremula import Effect, HookContext, TremulaError, hook, job, open_client, put, respond, submit

API = os.environ.get("TELEGRAM_API", "https://api.telegram.org")
TOKEN = os.environ.get("TELEGRAM_TOKEN", "")
# The network or an error status, a truncated response, and a body that is not the expected JSON.
TRANSIENT_ERRORS = (OSError, http.client.HTTPException, ValueError, KeyError, TypeError)


def obey(context: HookContext, command: str, text: str, name: str) -> tuple[str, list[Effect]]:
    """Return the reply to a command and its effects. `name` is used for a new note."""
    if command == "remember" and text:
        return "I will remember that.", [put(f"notes/{name}", text)]
    if command == "recall" and text:
        entries = context.client.every_key("notes/")
        notes = [(entry.value or b"").decode(errors="replace") for entry in entries]
        found = [note for note in notes if text.lower() in note.lower()]
        return "\n".join(found)[:2000] or "I know nothing about that.", []  # Discord's limit
    return "Say /remember TEXT or /recall WORD.", []


@hook("discord.command", start="earliest")  # including earlier events
def discord(context: HookContext) -> list[Effect]:
    """Reply to a Discord command. Discord waits for at most three seconds."""
    interaction = context.content()
    command = interaction["data"]
    text = " ".join(str(option["value"]) for option in command.get("options", []))
    reply, effects = obey(context, command["name"], text, f"discord-{interaction['id']}")
    return [*effects, respond(context.event, reply)]


@hook("telegram.update", start="earliest")
def hear(context: HookContext) -> list[Effect]:
    """Handle a Telegram message. The note and the reply are committed atomically, once."""
    message = context.content().get("message", {})
    command, text = [*message.get("text", "").split(maxsplit=1), "", ""][:2]
    if not command.startswith("/"):
        return []
    chat = message["chat"]["id"]
    if context.client.get(f"people/{chat}") is None:  # anyone can message a bot
        return [tell(chat, f"Who are you? cluster kv put people/{chat} NAME")]
    command = command[1:].partition("@")[0]  # in groups it is /recall@name_of_the_bot
    name = f"telegram-{chat}-{message['message_id']}"
    reply, effects = obey(context, command, text, name)
    return [*effects, tell(chat, reply)]


def tell(chat: int, text: str) -> Effect:
    """Build a job that sends a message to a Telegram chat."""
    return submit("telegram", "say", {"chat_id": chat, "text": text})


@job("telegram")
def say(context: HookContext) -> None:
    """Send a message. If Telegram is unavailable, the job is retried."""
    message = context.content()
    telegram("sendMessage", chat_id=message["chat_id"], text=message["text"][:4096])  # API limit


def telegram(method: str, **arguments: object) -> Any:
    """Call a method of https://core.telegram.org/bots/api."""
    request = urllib.request.Request(
        f"{API}/bot{TOKEN}/{method}",
        json.dumps(arguments).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)["result"]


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
