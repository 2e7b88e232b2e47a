"""Keep the forms of docs/reference/older-forms.md out of what a newcomer reads."""

import re

from tests.harness.paths import ROOT

PAGE = ROOT / "docs/reference/older-forms.md"
CHECKED = """
    docs/tutorial.md docs/concepts/*.md docs/guides/*.md docs/runbooks/*.md docs/examples/*.py
    docs/reference/cli.md examples/*/*.md examples/*/*.py examples/*/*.toml examples/shop/shop/*.py
    configs/**/*.md configs/**/*.py configs/**/*.toml clients/*/README.md README.md
"""


def to_pattern(form: str) -> re.Pattern[str]:
    """Let `...` match the rest of a call, and a placeholder in capitals one word."""
    pattern = re.escape(form).replace(re.escape("..."), ".*")
    return re.compile(re.sub(r"NAME|QUEUE", r"\\S+", pattern.removeprefix("NAME")))


def test_guides_examples_and_help_use_no_older_form() -> None:
    """The forms are the code in the first column of the page. cli.md has every `--help`."""
    cells = re.findall(r"^\| (.+?) \|", PAGE.read_text(), re.MULTILINE)
    forms = {form: to_pattern(form) for form in re.findall(r"`(.+?)`", "".join(cells))}
    found = set()
    for path in (path for each in CHECKED.split() for path in ROOT.glob(each)):
        name, text = path.relative_to(ROOT).as_posix(), path.read_text()
        found |= {(name, form) for form, pattern in forms.items() if pattern.search(text)}
    assert not found
