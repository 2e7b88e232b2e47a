"""Hooks that process notes. A note is a key under notes/ with a text value.

Returned effects are applied exactly once, together with the completion of the event. A note
can come from the chat bot, `cluster kv put` or HTTP. Writers need not know about these hooks.
"""

import re
import subprocess
from pathlib import Path

from tremula import Effect, HookContext, hook, job, put, submit

IS_NOTE = 'event.key.startsWith("notes/")'
WRITTEN = "hooks.kv.write_committed"
REPOSITORY = Path(__file__).with_name(".tremula") / "notes"


@hook(WRITTEN, filter=IS_NOTE)
def link(context: HookContext) -> list[Effect]:
    """Link notes that share a #tag."""
    name, text = written(context)
    tags = tags_of(text)
    found = [put(f"tags/{tag[1:]}/{name}", text) for tag in sorted(tags)]
    related = [other for other, note in notes(context) if other != name and tags & tags_of(note)]
    for other in related[:20]:
        found += [put(f"related/{name}/{other}", ""), put(f"related/{other}/{name}", "")]
    return found


@hook("hooks.kv.*", filter=IS_NOTE, order_by="handler", debounce="2s", timeout="30s")
def commit(context: HookContext) -> None:
    """Commit all edits two seconds after the last one. Use "5m" for a real team."""
    (REPOSITORY / ".git" / "index.lock").unlink(missing_ok=True)  # left by a crashed node
    git("init", "--quiet")
    for file in REPOSITORY.glob("*.txt"):
        file.unlink()
    for name, text in notes(context):
        (REPOSITORY / file_name(name)).write_text(f"{text}\n")
    git("add", "--all")
    if git("status", "--porcelain"):
        git("commit", "--quiet", "--message", f"{context.coalesced + 1} edits")


@hook(WRITTEN, filter=f'{IS_NOTE} && data.value.contains("#important")')
def announce(context: HookContext) -> list[Effect]:
    """Notify all known chats."""
    return tell_all(context, written(context)[1])


@hook(WRITTEN, filter=f'{IS_NOTE} && data.value.endsWith("?")')
def ask(context: HookContext) -> Effect:
    """Start a chain of jobs for a question. Each job submits the next."""
    name, text = written(context)
    return submit("questions", "find", {"name": name, "question": text})


@job("questions")
def find(context: HookContext) -> Effect:
    """Find the notes that contain a long word from the question."""
    asked = context.content()
    words = {word for word in split(asked["question"]) if len(word) > 4}
    known = [
        text for _, text in notes(context) if not text.endswith("?") and words & set(split(text))
    ]
    return submit("questions", "answer", {**asked, "known": known})


@job("questions")
def answer(context: HookContext) -> list[Effect]:
    """Write the answer. A slow or unreliable language model could be called here."""
    asked = context.content()
    text = "; ".join(asked["known"]) or "nobody has written that down yet"
    return [
        put(f"answers/{asked['name']}", text),
        *tell_all(context, f"{asked['question']} {text}"),
    ]


def written(context: HookContext) -> tuple[str, str]:
    """Return the name and text of the note that was written."""
    text = context.event.value or b""  # not `content()`, which would parse a note such as "42"
    return str(context.key).removeprefix("notes/"), text.decode(errors="replace")


def notes(context: HookContext) -> list[tuple[str, str]]:
    """Read all current notes."""
    entries = context.client.every_key("notes/")
    return [
        (entry.key.removeprefix("notes/"), (entry.value or b"").decode(errors="replace"))
        for entry in entries
    ]


def tags_of(text: str) -> set[str]:
    """Return the #tags in a note."""
    return set(re.findall(r"#\w+", text))


def file_name(name: str) -> str:
    """Return a safe file name. Keys can be longer than file names and contain any character."""
    plain = re.sub(r"[/%\x00-\x1f]", lambda found: f"%{ord(found[0]):02X}", name)
    return plain.encode()[:240].decode(errors="ignore") + ".txt"


def split(text: str) -> list[str]:
    """Split a string into words."""
    return re.findall(r"\w+", text.lower())


def tell_all(context: HookContext, text: str) -> list[Effect]:
    """Build a message job for each chat under people/. See chat.py."""
    people = context.client.every_key("people/")
    chats = [int(person.key.removeprefix("people/")) for person in people]
    return [submit("telegram", "say", {"chat_id": chat, "text": text}) for chat in chats]


def git(*arguments: str) -> str:
    """Run git in the notes repository and return its output."""
    REPOSITORY.mkdir(parents=True, exist_ok=True)
    who = ("-c", "user.name=Team memory", "-c", "user.email=memory@example.com")
    done = subprocess.run(
        ["git", *who, *arguments], cwd=REPOSITORY, check=True, capture_output=True, text=True
    )
    return done.stdout
