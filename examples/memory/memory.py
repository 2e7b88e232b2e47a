"""Hooks that process notes. A note is a key under notes/ with a text value.

Writes and effects are applied exactly once, together with the completion of the event. A note
can come from the chat bot, `cluster kv put` or HTTP. Writers need not know about these hooks.
"""

import re
import subprocess
from pathlib import Path

from chat import notes, say

from tremula import Change, Effect, HookContext, JobContext, Store, hook, job, submit

IS_NOTE = 'event.key.startsWith("notes/")'
WRITTEN = "hooks.kv.write_committed"
REPOSITORY = Path(__file__).with_name(".tremula") / "notes"


@hook(keys="notes/")
def link(context: HookContext, change: Change[bytes]) -> None:
    """Link notes that share a #tag."""
    if change.new is None:
        return
    store, name = context.store, change.key.removeprefix("notes/")
    text = change.new.decode(errors="replace")
    tags = tags_of(text)
    for tag in sorted(tags):
        store.put(f"tags/{tag[1:]}/{name}", text)
    related = [other for other, note in notes(store) if other != name and tags & tags_of(note)]
    for other in related[:20]:
        store.put(f"related/{name}/{other}", "")
        store.put(f"related/{other}/{name}", "")


@hook("hooks.kv.*", filter=IS_NOTE, order_by="handler", debounce="2s", timeout="30s")
def commit(context: HookContext) -> None:
    """Commit all edits two seconds after the last one. Use "5m" for a real team."""
    (REPOSITORY / ".git" / "index.lock").unlink(missing_ok=True)  # left by a crashed node
    git("init", "--quiet")
    for file in REPOSITORY.glob("*.txt"):
        file.unlink()
    for note in context.client.every_key("notes/"):  # not the store: a conflict would repeat git
        text = (note.value or b"").decode(errors="replace")
        (REPOSITORY / file_name(note.key.removeprefix("notes/"))).write_text(f"{text}\n")
    git("add", "--all")
    if git("status", "--porcelain"):
        git("commit", "--quiet", "--message", f"{context.coalesced + 1} edits")


@hook(WRITTEN, filter=f'{IS_NOTE} && data.value.contains("#important")')
def announce(context: HookContext, text: str) -> list[Effect]:
    """Notify all known chats."""
    return tell_all(context.store, text)


@hook(WRITTEN, filter=f'{IS_NOTE} && data.value.endsWith("?")')
def ask(context: HookContext, question: str) -> Effect:
    """Start a chain of jobs for a question. Each job submits the next."""
    return submit(find, str(context.key).removeprefix("notes/"), question)


@job("questions")
def find(job: JobContext, name: str, question: str) -> Effect:
    """Find the notes that contain a long word from the question."""
    words = {word for word in split(question) if len(word) > 4}
    known = [
        text for _, text in notes(job.store) if not text.endswith("?") and words & set(split(text))
    ]
    return submit(answer, name, question, known)


@job("questions")
def answer(job: JobContext, name: str, question: str, known: list[str]) -> list[Effect]:
    """Write the answer. A slow or unreliable language model could be called here."""
    text = "; ".join(known) or "nobody has written that down yet"
    job.store.put(f"answers/{name}", text)
    return tell_all(job.store, f"{question} {text}")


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


def tell_all(store: Store, text: str) -> list[Effect]:
    """Build a message job for each chat under people/. See chat.py."""
    chats = [int(key.removeprefix("people/")) for key in store.range(prefix="people/")]
    return [submit(say, chat, text) for chat in chats]


def git(*arguments: str) -> str:
    """Run git in the notes repository and return its output."""
    REPOSITORY.mkdir(parents=True, exist_ok=True)
    who = ("-c", "user.name=Team memory", "-c", "user.email=memory@example.com")
    done = subprocess.run(
        ["git", *who, *arguments], cwd=REPOSITORY, check=True, capture_output=True, text=True
    )
    return done.stdout
