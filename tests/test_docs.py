"""Check the documentation: links, file names, generated sections and runnable examples."""

import ast
import inspect
import json
import os
import re
import shlex
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest

import tremula.outbox
import tremula.testing
from cluster import __version__
from docs.tools import generate, python_reference
from tests.harness.cli_node import run
from tests.harness.growing_files import complete_lines
from tests.harness.paths import ROOT
from tests.harness.previous_release import released_pages
from tests.harness.waiting import TIMEOUT_S
from tests.runbooks.runbook import parse_steps

README, ARCHITECTURE = ROOT / "README.md", ROOT / "ARCHITECTURE.md"
DOCS = ROOT / "docs"
TUTORIAL, CONTRIBUTING = DOCS / "tutorial.md", ROOT / "CONTRIBUTING.md"
PACKAGES = ("pubsub", "hooks", "cluster", "simulation", "tremula")
PACKAGE_READMES = tuple(
    sorted(page for name in PACKAGES for page in (ROOT / name).rglob("README.md"))
)
RAFT_README = ROOT / "cluster" / "core" / "raft" / "README.md"
DOCUMENTS = (
    *sorted(ROOT.glob("*.md")), *sorted((ROOT / "tests").rglob("README.md")),
    *PACKAGE_READMES, *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "examples").rglob("*.md")), *sorted((ROOT / "benchmarks").rglob("*.md")),
)  # fmt: skip
DECISIONS = sorted((ROOT / "docs" / "adr").glob("[0-9]*.md"))
TOUR_S = 300.0  # Generous, because a busy machine is slow to start nodes and run commands.

# Pages that the messages, help texts and files of a release refer to. They must stay.
RELEASED_PAGES = {
    "guides": """access consumers deployment forwarding hooks indexes jobs locks request-reply
        schedules testing-hooks tls tracing troubleshooting veto webhooks""",
    "reference": "conditions configuration errors events limits metrics protocol",
    "runbooks": """access-warnings add-node back-up clock-skew consumer-lag disk-full
        erase-secret failing-handler host-problems node-down quorum-lost quota-exceeded
        rehearse-restore remove-node renew-certificates replace-node restart-node restore
        review-definitions revoke-certificate rotate-ca set-up slow-node support-bundle
        tracing-fails upgrade waiting-jobs""",
}
RELEASED = [f"{part}/{name}" for part, names in RELEASED_PAGES.items() for name in names.split()]

# Terms that the glossary must define.
TERMS = """
    node, voter, learner, leader, follower, candidate, term, log index, commit, apply, snapshot,
    quorum, event, topic, pattern, revision, consumer group, member, generation, partition, cursor,
    ack, nack, redelivery, dead letter, retention, hook, handler, attempt, backoff, fencing token,
    effect, job, queue, claim, schedule, slot, endpoint, delivery, signature, floor, completion,
    checkpoint, operation, entry, client session, retry window, rejection, uid, founder, outsider,
    configuration, bookmark, credit, digest, wall clock, elapsed clock, handler host, handover,
    lease
"""
# These look like repository paths, but are files that the reader creates, a key prefix, and a
# folder in a data directory.
NOT_IN_REPOSITORY = ("my_hooks.py", "hooks.toml", "totals/", "forgotten-N/")

_LINK = re.compile(r"\[[^]]*\]\(([^)\s]+)\)")
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_PATH = re.compile(r"(?<![\w./-])[\w.-]+(?:/[\w.{},-]+)*(?:\.(?:py|toml|md)\b|/(?=[\s`,|)]))")
_TEST = re.compile(r"\btest_\w+\b(?!\.py)")
_ATTRIBUTE = re.compile(r"`([A-Z]\w+)\.(\w+)`")


def _blocks(document: Path, language: str) -> list[str]:
    return [text for kind, text in _BLOCK.findall(document.read_text()) if kind == language]


def _anchors(document: Path) -> set[str]:
    """Return the anchors that a repository browser gives to headings, and explicit ones."""
    text = _BLOCK.sub("", document.read_text())
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    slugs = {re.sub(r"[^\w\- ]", "", heading).lower().replace(" ", "-") for heading in headings}
    return slugs | set(re.findall(r'<a id="([^"]+)">', text))


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_links_resolve(document: Path) -> None:
    """Every relative link points to an existing file and heading."""
    broken: list[str] = []
    for link in _LINK.findall(document.read_text()):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (document.parent / path).resolve() if path else document
        if not target.exists() or (anchor and anchor not in _anchors(target)):
            broken.append(link)
    assert broken == []


def _expand_braces(path: str) -> Iterator[str]:
    """Expand a path such as `configs/three-node/{a,b,c}.toml`."""
    match = re.search(r"\{([^}]*)\}", path)
    if match is None:
        yield path
        return
    for choice in match[1].split(","):
        yield from _expand_braces(path[: match.start()] + choice + path[match.end() :])


def _exists(name: str, document: Path) -> bool:
    """Look for a file or non-empty folder at the root, by the page, or in its diagrams."""
    diagrams = _diagrams(document)
    beside = f"{document.parent.relative_to(ROOT)}/"
    named = sorted({f"{found}/" for found in re.findall(r"\w+(?:/\w+)*(?=/)", diagrams)})
    folders = ["", beside, *named]
    paths = [ROOT / folder / name for folder in folders]
    files = (file for path in paths for file in (path, *path.rglob("*")) if file.is_file())
    return any(file.suffix != ".pyc" for file in files)


@cache
def _diagrams(document: Path) -> str:
    return "\n".join(_blocks(document, "text"))


@pytest.mark.parametrize(
    "document",
    [README, ARCHITECTURE, CONTRIBUTING, *PACKAGE_READMES],
    ids=lambda path: path.relative_to(ROOT).as_posix(),
)
def test_every_file_that_is_named_exists(document: Path) -> None:
    """Renaming a file requires updating the pages that mention it."""
    text = re.sub(r"\]\([^)]*\)|https?://\S+", "", document.read_text())
    names = {name for match in _PATH.findall(text) for name in _expand_braces(match)}
    assert names
    missing = [
        name
        for name in sorted(names)
        if name not in NOT_IN_REPOSITORY
        and not name.startswith(".")
        and not _exists(name, document)
    ]
    assert missing == []


def _methods(source: str) -> Iterator[tuple[str, str]]:
    """Yield the (class, method) pairs of a module."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef):
            for item in node.body:
                if isinstance(item, ast.FunctionDef | ast.AsyncFunctionDef):
                    yield node.name, item.name


@pytest.mark.slow
def test_the_raft_readme_names_tests_and_methods_that_exist() -> None:
    """The Raft README refers only to existing code."""
    text = RAFT_README.read_text()
    files = (path for folder in ("tests", *PACKAGES) for path in (ROOT / folder).rglob("*.py"))
    sources = [path.read_text() for path in files]
    tests = set(re.findall(r"def (test_\w+)\(", "".join(sources)))
    assert [name for name in _TEST.findall(text) if name not in tests] == []
    named = _ATTRIBUTE.findall(text)
    assert len(named) > 10
    defining = (each for each in sources if any(f"class {name}" in each for name, _ in named))
    methods = {method for source in defining for method in _methods(source)}
    assert [name for name in named if name not in methods] == []


def _commands(page: Path) -> list[list[list[str]]]:
    """Return the `cluster` commands in a page's shell blocks, block by block."""
    blocks = [
        [shlex.split(line, comments=True) for line in block.splitlines()]
        for block in _blocks(page, "sh")
    ]
    calls = [[line for line in block if line and line[0] == "cluster"] for block in blocks]
    return [block for block in calls if block]


def test_documented_dev_commands_exist() -> None:
    """`./dev` has every command that the documents mention."""
    usage = subprocess.run(
        [ROOT / "dev", "help"], capture_output=True, text=True, check=True
    ).stdout
    text = "".join(
        page.read_text() for page in (README, ARCHITECTURE, CONTRIBUTING, *PACKAGE_READMES)
    )
    used = set(re.findall(r"\./dev (\w+)", text))
    assert {"up", "test"} <= used
    assert [verb for verb in sorted(used) if f"\n  {verb} " not in usage] == []


def _write_example(page: Path, folder: Path) -> None:
    """Create the files that a page asks its reader to save, and a `cluster` command."""
    source = "".join(block for block in _blocks(page, "python") if "\n@" in block)
    (folder / "my_hooks.py").write_text(source)
    (folder / "hooks.toml").write_text(_blocks(page, "toml")[0])
    command = folder / "cluster"
    command.write_text(f'#!/bin/sh\nexec {sys.executable} -m cluster.cli "$@"\n')
    command.chmod(0o755)


@pytest.mark.slow
@pytest.mark.usefixtures("only_dev_cluster")
@pytest.mark.parametrize("is_released", [False, True])
def test_the_tour_of_the_readme_works(tmp_path: Path, is_released: bool) -> None:
    """On three real nodes, the first hook prints what is shown, and the other examples run."""
    page = README
    if is_released:
        page = tmp_path / README.name
        page.write_text(released_pages(README.name).get(README.name) or pytest.skip("no history"))
    _write_example(page, tmp_path)
    (commands,) = _commands(page)
    steps = parse_steps(page.read_text())
    session = ["sh", "-c", "\n".join(f"{step.command} 2>&1" for step in steps)]
    output = _dev(tmp_path, [session, *commands], "--hooks", "hooks.toml")
    shown = [line for step in steps for line in step.output]
    assert shown
    assert "\n".join(shown) + "\n" in output
    assert "hello" in output
    assert "350" in output.splitlines()
    with closing(sqlite3.connect(tmp_path / "report.db")) as database:
        assert ("totals/bob", 5) in database.execute("SELECT * FROM totals").fetchall()
    assert "3 x tea" in output
    assert "sold a book" in output


@pytest.mark.slow
@pytest.mark.usefixtures("only_dev_cluster")
def test_the_tutorial_works(tmp_path: Path) -> None:
    """Every `cluster` command succeeds, first without hooks and then with them."""
    _write_example(TUTORIAL, tmp_path)
    commands = [shlex.split(step.command) for step in parse_steps(TUTORIAL.read_text())]
    restart = next(index for index, line in enumerate(commands) if "--wait-for" in line)
    assert "hello" in _dev(tmp_path, commands[:restart])
    output = _dev(tmp_path, commands[restart:], "--hooks", "hooks.toml")
    assert "42" in output.splitlines()
    assert "receipts/savings" in output
    mirrored = complete_lines(tmp_path / "totals.jsonl")
    keys = {json.loads(line)["subject"] for line in mirrored}
    assert "totals/bob" in keys
    assert "greeting" not in keys


@pytest.mark.parametrize(
    "page", generate.generated_pages(), ids=lambda path: path.relative_to(ROOT).as_posix()
)
def test_generated_sections_are_current(page: Path) -> None:
    """The committed pages match the code and the results of the benchmarks."""
    is_current = generate.render(page) == page.read_text()
    assert is_current, f"{page.name} is out of date: run ./dev docs --generate"


def test_every_generated_section_is_on_a_page() -> None:
    """A new family of events, for example, cannot be missing from the reference."""
    text = "".join(page.read_text() for page in generate.generated_pages())
    assert sorted(name for _, name, _ in generate.SECTION.findall(text)) == sorted(
        generate.RENDERERS
    )


def test_the_index_lists_every_page() -> None:
    """Readers of the repository have no site navigation, so the index must be complete."""
    pages = {
        page.relative_to(DOCS).as_posix()
        for page in DOCS.rglob("*.md")
        # These have their own indexes.
        if page not in DECISIONS and page.parent.name not in ("runbooks", "python")
    }
    assert pages - set(_LINK.findall((DOCS / "README.md").read_text())) == {"README.md"}


def test_pages_that_a_release_refers_to_still_open() -> None:
    """They are in the checkout and in `cluster docs`."""
    for name in RELEASED:
        assert run("docs", f"docs/{name}.md").out == (DOCS / f"{name}.md").read_text()


def test_no_install_command_needs_pypi() -> None:
    """Tremula is installed from a path, a git URL or a wheel."""
    bare_name = re.compile(r"""pipx? install (-\S+ )*['"]?tremula(-client)?(?![\w/-]|\S* @)""")
    assert [page.name for page in DOCUMENTS if bare_name.search(page.read_text())] == []


def test_the_python_reference_has_every_public_name() -> None:
    """The index names the async forms of a class, and errors have their own page."""
    listed = {item.name.rpartition(".")[2] for item in python_reference.items()}
    text = "".join((DOCS / f"reference/{page}.md").read_text() for page in ("python", "errors"))
    public = {*tremula.__all__, *tremula.testing.__all__, *tremula.outbox.__all__}
    others = public - listed - set(re.findall(r"`(\w+)`", text))
    assert others == {"__version__", "effects", "errors", "inbox", "BlockingRun"}


def test_the_python_reference_has_every_method_and_option() -> None:
    """`cluster docs` prints them, on pages that the index links to."""
    pages = [f"python/{page}.md" for page in python_reference.PAGES]
    assert set(pages) <= set(_LINK.findall((DOCS / "reference/python.md").read_text()))
    text = "".join(run("docs", page).out for page in pages)
    methods = {name for name, _ in inspect.getmembers(tremula.Client, inspect.isfunction)}
    public = {name for name in methods if not name.startswith("_")}
    assert public == set(re.findall(r"### `Client\.(\w+)`", text))
    options = set(re.findall(r"Unpack\[(\w+)\]", text))
    assert options <= set(re.findall(r"## Class `(\w+)`", text))


def test_the_python_reference_has_every_member() -> None:
    """It reads the source, so it could miss a member that is defined in an unusual way."""
    for item in python_reference.items():
        if inspect.isclass(item.value):
            internal = python_reference.INTERNAL.get(item.name, [])
            known = {*item.members, *internal, *dir(dict), *dir(tuple), *dir(Exception)}
            missing = [name for name in dir(item.value) if name[0] != "_" and name not in known]
            assert missing == [], item.name


def test_the_django_reference_matches_the_source() -> None:
    """The page is not generated, because importing the module needs a project's settings."""
    page = (DOCS / "reference/python/django.md").read_text()
    module = ast.parse((ROOT / "tremula/django/options.py").read_text())
    nodes = [node for node in module.body if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    internal = {"options_of", "retry_on_of", "schedules_of"}  # for the backend and the worker
    public = [node for node in nodes if node.name[0] != "_" and node.name not in internal]
    assert {node.name for node in public} == set(re.findall(r"## (?:Class )?`(\w+)`", page))
    for node in public:
        assert ast.get_docstring(node) in page
        if isinstance(node, ast.FunctionDef):
            signature = f"{node.name}({ast.unparse(node.args)}) -> {ast.unparse(node.returns)}"
            assert re.sub(r"\bT\b", "Task", signature) in page
        else:
            fields = [each.target.id for each in node.body if isinstance(each, ast.AnnAssign)]
            assert [name for name in fields if f"| `{name}` |" not in page] == []


def test_every_public_attribute_has_a_type() -> None:
    """Annotate its assignment, even if mypy can infer the type."""
    for item in python_reference.items():
        for name, member in item.members.items():
            assert member.signatures or member.annotation, f"{item.name}.{name}"


def test_every_public_name_has_a_description() -> None:
    """Add a docstring or a comment, or list the name as internal in python_pages.toml."""
    assert list(python_reference.undescribed()) == []


@pytest.mark.slow
def test_the_site_builds(tmp_path: Path) -> None:
    """MkDocs in strict mode finds no broken link, broken anchor or unlisted page."""
    options = ["--strict", "--config-file", DOCS / "tools/mkdocs.yml", "--site-dir", tmp_path]
    build = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", *options],
        capture_output=True, text=True, timeout=TOUR_S, check=False,
    )  # fmt: skip
    assert build.returncode == 0, build.stderr
    assert (tmp_path / "search/search_index.json").exists()
    assert [name for name in RELEASED if not (tmp_path / f"{name}.html").exists()] == []
    assert 'id="clientput"' in (tmp_path / "reference/python/keys.html").read_text()


def _dev(folder: Path, lines: list[list[str]], *options: str) -> str:
    """Run commands inside `cluster dev`, and return their output."""
    script = folder / "tour.sh"
    script.write_text("set -ex\n" + "\n".join(map(shlex.join, lines)))
    environment = {
        **os.environ,
        "PATH": f"{folder}:{os.environ.get('PATH', '')}",
        "PYTHONPATH": str(ROOT),
        "TREMULA_TIMEOUT": f"{TIMEOUT_S:g}s",  # the first hook waits for a new interpreter
        "XDG_STATE_HOME": str(folder / "state"),
    }
    tour = subprocess.run(
        ["cluster", "dev", "--data", "nodes", *options, "--", "sh", str(script)],
        cwd=folder, env=environment, capture_output=True, text=True, timeout=TOUR_S, check=False,
    )  # fmt: skip
    assert tour.returncode == 0, tour.stderr[-2000:]
    return tour.stdout


def test_the_glossary_defines_the_core_terms() -> None:
    """Each term has exactly one entry."""
    text = (ROOT / "docs/concepts/glossary.md").read_text()
    first_cells = [line.split("|")[1] for line in text.splitlines() if line.startswith("| **")]
    entries = [term for cell in first_cells for term in re.findall(r"\*\*([^*]+)\*\*", cell)]
    assert [term for term in map(str.strip, TERMS.split(",")) if term not in entries] == []
    assert [term for term in entries if entries.count(term) > 1] == []


@pytest.mark.parametrize("decision", DECISIONS, ids=lambda path: path.stem)
def test_a_decision_record_is_complete_and_listed(decision: Path) -> None:
    """It has the four standard sections in order, and appears in the index."""
    text = decision.read_text()
    assert text.startswith((f"# {decision.stem[:4]}: ", f"# {decision.stem[:4]}. "))
    parts = ("Context", "Decision", "Consequences", "What would reverse it")
    positions = [text.find(part) for part in parts]
    assert -1 not in positions
    assert positions == sorted(positions)
    assert f"({decision.name})" in (decision.parent / "README.md").read_text()


def test_decision_numbers_are_unique_and_listed() -> None:
    """The index also accounts for numbers whose record was merged into another."""
    numbers = [decision.stem[:4] for decision in DECISIONS]
    assert len(numbers) == len(set(numbers))
    text = (ROOT / "docs" / "adr" / "README.md").read_text()
    every = (f"{number:04}" for number in range(1, int(numbers[-1]) + 1))
    assert [number for number in every if number not in text] == []


def test_the_changelog_has_this_version() -> None:
    """The package's version has a section."""
    text = (ROOT / "CHANGELOG.md").read_text()
    assert f"## [{__version__}]" in text


def test_the_readme_names_this_version() -> None:
    """It leaves out the patch number."""
    assert f"This is version {__version__.rpartition('.')[0]}," in README.read_text()


def test_no_document_has_placeholders() -> None:
    """No document contains a marker for unfinished text."""
    marks = re.compile(r"\b(TODO|TBD|FIXME|XXX)\b|lorem ipsum", re.IGNORECASE)
    assert [d.name for d in DOCUMENTS if marks.search(d.read_text())] == []
