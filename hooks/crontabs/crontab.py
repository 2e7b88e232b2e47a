"""Parse a crontab into schedules, and report the lines that cannot be imported.

The syntax is that of Debian's cron and cronie: an environment line applies to the lines below it,
`%` ends the command and starts its input, and /etc/crontab has a user column. Commands are not run
here; `hooks.crontabs.crontab_handlers` writes the handlers that run them.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import PurePosixPath
from typing import Final

from hooks.limits import SCHEDULES_MAX
from hooks.schedules.cron_syntax import ALIASES, step_warning
from hooks.schedules.timing import Timing, parse
from tremula.events.topics import is_reserved

QUEUE: Final = "cron"
LINE_CHARS_MAX: Final = 65_536  # Debian's cron takes commands of 1,000 characters
ENVIRONMENT_CHARS_MAX: Final = 16_384  # of all variables: each line's handler repeats them
_DIGEST_CHARS: Final = 12  # 48 bits keep the commands of one program apart
_ENVIRONMENT: Final = re.compile(r"""(["']?)([^\s"'=]+)\1\s*=\s*(.*)""")  # of a stripped line
_DELAY_MINUTES_MAX: Final = 24 * 60  # cronie ignores a larger RANDOM_DELAY
_MINUTES: Final = re.compile(r"[0-9]{1,9}")
_PART: Final = re.compile(r"(?:\\.?|[^%\\])*", re.DOTALL)  # up to a % without a backslash
# The following patterns guess the main program of a command, after which its schedule is named.
_STEPS: Final = re.compile(r"[;|&(){}\n]+")
_PRELUDES: Final = frozenset(
    ("cd", "test", "[", "[[", "command", "if", "then", "else", "fi", "!", "sleep", "export",
     "umask", "source", ".", "set", "exec", "eval", "true", "echo", "ulimit")
)  # fmt: skip
"""Shell commands that may precede a line's main program."""
_WRAPPERS: Final = frozenset(
    ("nice", "ionice", "chronic", "sudo", "env", "nohup", "time", "timeout", "flock", "setsid",
     "systemd-cat", "then", "do", "else", "if", "exec", "-")
)  # fmt: skip
_INTERPRETERS: Final = re.compile(r"(?:ba|da|z)?sh|python[\d.]*|perl|php[\d.]*|ruby|node|run-parts")
_OPTION: Final = re.compile(r"--?[\w-]+(?:=.*)?|[\d.]+[smhd]?|.*\.(?:lock|lck|pid)")
_QUOTED: Final = re.compile(r"'[^']*'|\"[^\"]*\"")
_SCRIPT: Final = re.compile(r"\.(?:sh|py|pl|rb|php|js)$")
_USER: Final = re.compile(r"[A-Za-z_][\w.-]*\$?")
_KEYWORDS: Final = _PRELUDES | _WRAPPERS | {"for", "while", "until", "case", "trap", "unset"}
_VARIABLE_REMARKS: Final = {
    "MAILTO": "no mail: `cluster job show` has what a command printed",
    "TZ": "TZ: for the commands below, not for their times; CRON_TZ or --zone sets those",
    "USER": "USER: for the commands below, as in Debian's cron; cronie ignores this",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class CronJob:
    """A line that becomes a schedule."""

    line: int
    queue: str
    label: str  # named after its program; unique in the queue
    timing: Timing
    command: str
    input: str | None = None  # standard input, after the first %
    user: str | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()  # how it differs from cron, or from what its author may expect

    @property
    def name(self) -> str:
        """The name of both the schedule and the handler."""
        return f"{self.queue}.{self.label}"

    @property
    def digest(self) -> str:
        """A hash of everything that decides what the line runs."""
        run = [self.command, self.input, self.user, sorted(self.environment.items())]
        return sha256(json.dumps(run).encode()).hexdigest()[:_DIGEST_CHARS]

    @property
    def job(self) -> str:
        """The name of its jobs. Nodes choose a handler by this name and may have an outdated
        handlers file, so the name changes whenever the command does."""
        return f"{self.label}.{self.digest}"

    @property
    def payload(self) -> dict[str, str]:
        """The payload of its jobs."""
        known = {"command": self.command, "input": self.input, "user": self.user}
        return {name: value for name, value in known.items() if value is not None}


@dataclass(frozen=True, slots=True)
class Remark:
    """A note about a line that does not become a schedule."""

    line: int
    text: str
    is_problem: bool = False


@dataclass(frozen=True, slots=True)
class Crontab:
    """The parsed lines of a crontab."""

    entries: tuple[CronJob, ...]
    remarks: tuple[Remark, ...]
    has_users: bool


class Labels:
    """Gives out unique labels: `tidy`, `tidy-2`, `tidy-3`."""

    def __init__(self, taken: Iterable[str] = ()) -> None:
        self._taken = set(taken)
        self._counts: dict[str, int] = {}

    def take(self, program: str) -> str:
        """Return the first free label for a program."""
        label, count = program, self._counts.get(program, 1)
        while label in self._taken:
            count += 1
            label = f"{program}-{count}"
        self._counts[program] = count
        self._taken.add(label)
        return label


class _Reader:
    """Reads the lines in order, applying each variable to the lines below it."""

    def __init__(
        self, zone: str, queue: str, has_users: bool, is_program: Callable[[str], bool]
    ) -> None:
        self.entries: list[CronJob] = []
        self.remarks: list[Remark] = []
        self._zone = self._default_zone = zone
        self._is_program = is_program
        self._queue = queue
        self._has_users = has_users
        self._environment: dict[str, str] = {}
        self._environment_chars = 0
        self._jitter_ms = 0
        self._labels = Labels()

    def read(self, number: int, text: str) -> None:
        """Parse a line that is neither empty nor a comment."""
        if found := _ENVIRONMENT.fullmatch(text):
            remark = self._set(found[2], _unquoted(found[3]))
            self.remarks.append(Remark(number, remark))
            return
        try:
            self.entries.append(self._entry(number, text))
        except ValueError as problem:
            self.remarks.append(Remark(number, f"left out: {problem}", is_problem=True))

    def _set(self, name: str, value: str) -> str:
        if name == "CRON_TZ":
            self._zone = value or self._default_zone
            text = f"the lines below are in the time of {self._zone}"
            if self._zone != self._default_zone:
                text += f", as in cronie; Debian's cron ignores this and uses {self._default_zone}"
            return text
        if name == "RANDOM_DELAY":
            is_valid = _MINUTES.fullmatch(value) and int(value) <= _DELAY_MINUTES_MAX
            self._jitter_ms = int(value) * 60_000 if is_valid else 0
            if not is_valid:
                return f"no delay below: expected 0 to {_DELAY_MINUTES_MAX} minutes"
            return f"the lines below fire up to {value} minutes later; Debian's cron ignores this"
        if name == "LOGNAME":
            return "LOGNAME: ignored, as in cron"
        if not (name.isascii() and name.isidentifier()):
            return f"{name}: not set, unlike in cron: it is not a valid name for a shell variable"
        self._environment_chars += len(name) + len(value) + 1
        if name in self._environment:
            self._environment_chars -= len(name) + len(self._environment[name]) + 1
        if self._environment_chars > ENVIRONMENT_CHARS_MAX:
            raise ValueError(f"its variables have more than {ENVIRONMENT_CHARS_MAX} characters")
        self._environment = {**self._environment, name: value}
        return _VARIABLE_REMARKS.get(name, f"{name}: for the commands below")

    def _entry(self, number: int, text: str) -> CronJob:
        when, rest = _split(text)
        user = None
        if self._has_users:
            user, _, rest = _words(rest, 1)
        notes = []
        if rest.split()[:1] == ["-n"]:
            rest = _words(rest, 1)[2]
            notes.append("-n has no effect: no mail is sent, and a failed run is a dead job")
        if rest.startswith("-"):
            raise ValueError(f"unknown option {rest.split()[0]}: cronie accepts only one -n")
        if not rest:
            raise ValueError("there is no command")
        if "\0" in rest:
            raise ValueError("the command contains a NUL character")
        command, given = _command(rest)
        fields = {"cron": when, "zone": self._zone, "jitter_ms": self._jitter_ms}
        timing = parse(fields, command)
        if "~" in when:
            notes.append(f'"{when}" is fixed as "{timing.cron}"; cronie chooses again at a reload')
        if warning := step_warning(timing.cron):
            notes.append(warning)
        word, _, arguments = _words(command, 1)
        if user is None and arguments and _is_unknown(word, self._is_program):
            notes.append(f'"{word}" is not a program here; if it is a user, pass --users')
        return CronJob(
            line=number,
            timing=timing,
            queue=self._queue,
            label=self._labels.take(program_of(command)),
            command=command,
            input=given,
            user=user,
            environment=self._environment,
            notes=tuple(notes),
        )


def read_crontab(
    text: str,
    *,
    zone: str = "UTC",
    queue: str = QUEUE,
    has_users: bool | None = None,
    is_user: Callable[[str], bool] = lambda name: name == "root",
    is_program: Callable[[str], bool] = lambda name: name != "root",
) -> Crontab:
    """Parse a crontab. Raises ValueError if it exceeds a limit or its user column is ambiguous.

    Unless `has_users` is given, there is a user column if `is_user` accepts that word in every
    line.
    """
    # Normalize Windows and old Mac line endings, and non-breaking spaces copied from web pages.
    text = text.replace("\r\n", "\n").replace("\r", "\n").replace("\xa0", " ")
    lines = [(number, line.strip()) for number, line in enumerate(text.split("\n"), 1)]
    lines = [(number, line) for number, line in lines if line and not line.startswith("#")]
    if len(lines) > SCHEDULES_MAX:
        raise ValueError(f"it has more than {SCHEDULES_MAX} lines that are not comments")
    for number, line in lines:
        if len(line) > LINE_CHARS_MAX:
            raise ValueError(f"line {number} has more than {LINE_CHARS_MAX} characters")
    if has_users is None:
        has_users = _has_users(lines, is_user, is_program)
    reader = _Reader(zone, queue, has_users, is_program)
    for number, line in lines:
        reader.read(number, line)
    return Crontab(tuple(reader.entries), tuple(reader.remarks), has_users)


def program_of(command: str) -> str:
    """Return a short name for a command: that of its program, or of the interpreter's script."""
    for step in _STEPS.split(_QUOTED.sub(lambda found: _STEPS.sub("_", found[0]), command)):
        words = [word.strip("\"'`") for word in step.split()]
        while words and ("=" in words[0] or words[0] in _WRAPPERS or _OPTION.fullmatch(words[0])):
            del words[: 2 if words[0] == "-u" else 1]  # sudo -u USER
        if not words or words[0] in _PRELUDES:
            continue
        named = words[0]
        if _INTERPRETERS.fullmatch(PurePosixPath(named).name):
            named = next((word for word in words[1:] if not word.startswith("-")), "")
            if "-e" in words[:3] or "-c" in words[:3]:
                named = ""
        name = _SCRIPT.sub("", PurePosixPath(named).name)
        name = re.sub(r"[^A-Za-z0-9_]+", "-", name).strip("-")[:64]
        if name and not is_reserved(name):
            return name
    return "line"


def _has_users(
    lines: list[tuple[int, str]], is_user: Callable[[str], bool], is_program: Callable[[str], bool]
) -> bool:
    """Detect a column of users. A wrong guess would run other commands, so refuse when unsure."""
    users: list[str] = []
    unknown: list[tuple[str, str]] = []  # neither a user nor a program here, and the next word
    other_line, has_plain_command = None, False
    for number, line in lines:
        if _ENVIRONMENT.fullmatch(line):
            continue
        try:
            word, _, rest = _words(_split(line)[1], 1)
        except ValueError:
            continue
        if rest and _USER.fullmatch(word) and is_user(word):
            users.append(word)
        elif word not in ("", "root"):  # a line without a command decides nothing
            other_line = other_line or number
            if rest and _is_unknown(word, is_program):
                unknown.append((word, rest.split()[0]))
            elif not (rest and _USER.fullmatch(word)):
                has_plain_command = True
    advice = "pass --users or --no-users"
    if other_line is not None and "root" in users:
        raise ValueError(f"some lines name the user root, but line {other_line} no user: {advice}")
    has_certain_user = not all(map(is_program, users))
    for word, following in () if has_plain_command else unknown:
        if has_certain_user or following.startswith("/") or _is_command(following, is_program):
            raise ValueError(f'"{word}" is neither a user nor a program here: {advice}')
    if other_line is not None or not users:
        return False
    if not has_certain_user:
        raise ValueError(f'"{users[0]}" may be a user or a program: {advice}')
    return True


def _is_command(word: str, is_program: Callable[[str], bool]) -> bool:
    return word in _KEYWORDS or _INTERPRETERS.fullmatch(word) is not None or is_program(word)


def _is_unknown(word: str, is_program: Callable[[str], bool]) -> bool:
    """Return whether a word could be the name of a user of another machine."""
    return _USER.fullmatch(word) is not None and not _is_command(word, is_program)


def _split(text: str) -> tuple[str, str]:
    """Split a line into its time specification and the rest."""
    text = text.removeprefix("-")  # on SUSE, this disables logging to syslog
    if text.startswith("@"):
        when, _, rest = _words(text, 1)
        if when.lower() == "@reboot":
            raise ValueError(
                "@reboot: a cluster is not rebooted; a handler of hooks.system.node_started runs"
                " when a node starts"
            )
        if when.lower() not in ALIASES:
            parse({"cron": when})  # raises an error that lists the aliases
        return when, rest
    when, count, rest = _words(text, 5)
    if count < 5:
        raise ValueError("expected five fields and a command")
    if rest.startswith("*"):
        raise ValueError("expected five fields and a command, but the command starts with *")
    return when, rest


def _words(text: str, number: int) -> tuple[str, int, str]:
    """Return the first `number` words, how many there are, and the unchanged rest."""
    parts = text.split(None, number)
    return " ".join(parts[:number]), len(parts[:number]), "".join(parts[number:])


def _command(text: str) -> tuple[str, str | None]:
    """Split a command from its input: the first % starts the input, and later ones are newlines."""
    command, *rest = [part.replace("\\%", "%") for part in _parts(text)]
    return command.strip(), "\n".join(rest) or None


def _parts(text: str) -> Iterator[str]:
    at = 0
    while at <= len(text):
        found = _PART.match(text, at)
        assert found is not None, "it matches nothing as well"
        yield found[0]
        at = found.end() + 1


def _unquoted(value: str) -> str:
    if len(value) >= 2 and value[0] == value[-1] and value[0] in "\"'":
        return value[1:-1]
    return value
