"""Validate topic patterns, and warn about those that are unlikely to deliver events."""

from typing import Annotated

import typer

from cluster.cli.console.output import Output
from cluster.cli.framework.own_grants import OBSERVE, has_grant
from hooks.routing import is_published
from tremula.client import TrioClient
from tremula.events.catalogue import CATALOGUE, pattern_problem
from tremula.events.topics import Pattern, did_you_mean, is_reserved

TOPICS_CHECKED_MAX = 10_000  # with more topics than this, no warning is given
PatternArgument = Annotated[
    str, typer.Argument(help='Topic pattern: "*" matches one segment, ">" one or more.')
]
PatternFilter = Annotated[str, typer.Argument(help="List only topics that match this pattern.")]


def check_pattern(text: str) -> Pattern:
    """Parse a pattern. One that can never match is a usage error, with a suggestion."""
    if problem := pattern_problem(text):
        raise typer.BadParameter(f"pattern: {problem}")
    return Pattern(text)


async def warn_if_unmatched(out: Output, client: TrioClient, pattern: Pattern) -> None:
    """Warn if no topic matches the pattern yet, and suggest a similar one."""
    if out.as_json or any(pattern.matches(topic) for topic in CATALOGUE):
        return
    if not await has_grant(client, OBSERVE):
        return
    topics: list[str] = []
    more = True
    while more and len(topics) < TOPICS_CHECKED_MAX:
        page, more = await client.topics(topics[-1] if topics else "")
        if any(pattern.matches(topic) for topic, _ in page):
            return
        topics += [topic for topic, _ in page]
    if more:
        return
    hint = did_you_mean(pattern.text, _spellings(pattern.text, topics))
    out.note(f'no events have been published yet to a topic that matches "{pattern.text}"{hint}')


async def warn_if_unpublished(out: Output, client: TrioClient, pattern: Pattern) -> None:
    """Warn if `publish_topics` hides all matching events from subscribers."""
    topics = [topic for topic in CATALOGUE if pattern.matches(topic)]
    if out.as_json or not topics or not is_reserved(pattern.text):
        return
    if not await has_grant(client, OBSERVE):
        return
    published = (await client.hooks.settings())["publish_topics"]
    if not any(is_published(topic, published) for topic in topics):
        out.note(
            f'publish_topics hides every event that matches "{pattern.text}" from subscribers; it'
            f" allows {', '.join(published)}. `cluster event query` shows the whole log"
        )


def _spellings(text: str, topics: list[str]) -> dict[str, None]:
    """Return candidate spellings: the topics, with the pattern's trailing wildcard if it has
    one."""
    wildcard = text.rpartition(".")[2]
    if wildcard not in ("*", ">"):
        return dict.fromkeys(topics)
    return dict.fromkeys(f"{topic.rpartition('.')[0]}.{wildcard}" for topic in topics)
