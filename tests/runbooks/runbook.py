"""Read the commands and the expected output of a page in docs/runbooks."""

import re
from dataclasses import dataclass, field
from typing import Final

from tests.harness.paths import ROOT

RUNBOOKS: Final = ROOT / "docs" / "runbooks"

_PART: Final = re.compile(r"^#+ ([^\n]+)$|^( *)```(\w*)\n(.*?)^\2```$", re.MULTILINE | re.DOTALL)
_PROMPT: Final = re.compile(r"([a-z]?)\$ (.+)", re.DOTALL)
_NUMBER: Final = r"\d+(?:[.,]\d+)*"


@dataclass
class Step:
    """One command of a `console` block."""

    section: str
    machine: str  # empty for the operator's workstation
    command: str
    comment: str
    output: list[str] = field(default_factory=list)

    @property
    def exit_code(self) -> int:
        stated = re.search(r"exits with (\d+)", self.comment, re.IGNORECASE)
        return int(stated[1]) if stated else 0

    @property
    def is_repeated(self) -> bool:
        return "until" in self.comment.lower()


def read_steps(name: str) -> list[Step]:
    """Return the steps of a runbook, in order."""
    return parse_steps((RUNBOOKS / f"{name}.md").read_text())


def parse_steps(page: str) -> list[Step]:
    """Return the commands in the `console` blocks of a page's text, in order."""
    steps: list[Step] = []
    section = ""
    for heading, _, language, block in _PART.findall(page):
        section = heading or section
        if language != "console":
            continue
        for line in map(str.strip, re.split(r"(?<!\\)\n", block)):
            if prompt := _PROMPT.fullmatch(line):
                command, _, comment = prompt[2].partition("  # ")
                steps.append(Step(section, prompt[1], command.strip(), comment))
            elif line:
                steps[-1].output.append(line)
    return steps


def matches(expected: list[str], output: str) -> bool:
    """Check that `output` has the expected lines in order, perhaps with others between them.

    `...` stands for any text within a line, a number for any number, and a space for any space.
    """
    position = 0
    for line in expected:
        pattern = re.sub(r"\d+(?:(?:\\\.|,)\d+)*", lambda _: _NUMBER, re.escape(line))
        pattern = re.sub(r"(\\ )*\\\.\\\.\\\.(\\ )*", ".*?", pattern)
        pattern = re.sub(r"(\\ )+", r"\\s+", pattern)
        found = re.compile(pattern).search(output, position)
        if found is None:
            return False
        position = found.end()
    return True
