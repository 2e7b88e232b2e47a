"""Update the generated sections of the manual and the README: `./dev docs --generate`.

A page marks a section with `<!-- generated: NAME -->` and `<!-- end generated -->`. Everything
between the two lines is replaced, and the rest of the page is written by hand. The TypeScript
client's types are updated too.
"""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

from docs.tools import measurements, python_reference, sections, typescript
from docs.tools.commands import render_commands
from docs.tools.configuration import render_reference
from docs.tools.limits import render_limits
from docs.tools.request_reference import render_markdown
from tremula.errors import DefiniteError, OutcomeUnknown
from tremula.events.catalogue import CATALOGUE

DOCS = Path(__file__).parents[1]
SECTION = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end generated -->)", re.DOTALL)

_EVENT_PREFIXES = {topic.rpartition(".")[0] for topic in CATALOGUE}
RENDERERS: dict[str, Callable[[], str]] = {
    "commands": render_commands,
    "configuration": render_reference,
    "definite-errors": partial(sections.render_errors, DefiniteError),
    "unknown-outcomes": partial(sections.render_errors, OutcomeUnknown),
    "rejection-reasons": sections.render_rejection_reasons,
    "requests": render_markdown,
    "limits": partial(render_limits, internal=False),
    "internal-constants": partial(render_limits, internal=True),
    "longest-waits": sections.render_longest_waits,
    "job-states": sections.render_job_states,
    **measurements.renderers(),
    **{
        f"python-{page}": partial(python_reference.render_page, page)
        for page in python_reference.PAGES
    },
    **{prefix: partial(sections.render_events, f"{prefix}.") for prefix in _EVENT_PREFIXES},
    **{
        f"{group}-metrics": partial(sections.render_metrics, group)
        for group in (*sections.METRIC_GROUPS, "node")
    },
}


def generated_pages() -> list[Path]:
    pages = [DOCS.parent / "README.md", *sorted(DOCS.rglob("*.md"))]
    return [page for page in pages if SECTION.search(page.read_text())]


def render(page: Path) -> str:
    """Return the page's text with all generated sections up to date."""
    return SECTION.sub(lambda m: f"{m[1]}\n{RENDERERS[m[2]]().strip()}\n\n{m[3]}", page.read_text())


if __name__ == "__main__":
    for page in generated_pages():
        page.write_text(render(page))
    typescript.TARGET.write_text(typescript.render())
