"""Reading real-world crontabs: the schedule for each line, and the command its handler runs."""

import os
import pwd
import subprocess
import sys
from pathlib import Path

import pytest
import tomli

from hooks.configuration.config import parse_hooks
from hooks.crontabs.crontab import Crontab, program_of, read_crontab
from hooks.crontabs.crontab_handlers import handlers_text, is_handler_of, script
from hooks.handlers.shell import BASE_ENVIRONMENT

DEBIAN = """\
# /etc/crontab: system-wide crontab
SHELL=/bin/sh
PATH=/usr/local/sbin:/usr/local/bin:/sbin:/bin

# m h dom mon dow user\tcommand
17 *\t* * *\troot\tcd / && run-parts --report /etc/cron.hourly
25 6\t* * *\troot\ttest -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }
"""
OWN = """\
MAILTO=""
CRON_TZ = Europe/Riga
NAME="Ann Lee"
0 2 * * 1-5 /usr/bin/pg_dump shop | gzip > shop-$(date +\\%F).gz
RANDOM_DELAY=5
30 9 1 * mon,fri mail -s "100\\% sure" team%Dear all,%%the end.
@reboot /usr/bin/warm
0 4 * *
"""


def read(text: str) -> Crontab:
    return read_crontab(text, is_program=lambda name: False)


def test_user_column_is_detected() -> None:
    """The user column of Debian's system crontab is detected automatically."""
    found = read(DEBIAN)
    assert found.has_users
    assert [(entry.line, entry.name, entry.timing.cron, entry.user) for entry in found.entries] == [
        (6, "cron.cron-hourly", "17 * * * *", "root"), (7, "cron.cron-daily", "25 6 * * *", "root"),
    ]  # fmt: skip
    assert found.entries[0].command == "cd / && run-parts --report /etc/cron.hourly"


def test_user_crontab_is_parsed() -> None:
    """Variables apply to the lines below them, `%` starts the input, and bad lines are reported."""
    crontab = read(OWN)
    dump, mail = crontab.entries
    assert (dump.name, dump.timing.zone, dump.timing.jitter_ms) == (
        "cron.pg_dump",
        "Europe/Riga",
        0,
    )
    assert dump.command.endswith("shop-$(date +%F).gz")
    assert (mail.command, mail.input) == ('mail -s "100% sure" team', "Dear all,\n\nthe end.")
    assert (mail.timing.jitter_ms, mail.environment) == (300_000, {"MAILTO": "", "NAME": "Ann Lee"})
    problems = [(remark.line, remark.text) for remark in crontab.remarks if remark.is_problem]
    assert [line for line, _ in problems] == [7, 8]
    assert "hooks.system.node_started" in problems[0][1]


@pytest.mark.parametrize(
    "typed",
    [
        OWN.replace("\n", "\r\n"), OWN.replace("\n", "\r"), OWN.rstrip(), OWN.replace(" ", "\xa0"),
        OWN.replace("\n", "  \n\n"), f"   {OWN}",
    ],
)  # fmt: skip
def test_line_endings_and_whitespace_do_not_matter(typed: str) -> None:
    """Other line endings, non-breaking spaces and extra whitespace produce the same entries."""
    expected = [(entry.name, entry.command, entry.input) for entry in read(OWN).entries]
    assert [(entry.name, entry.command, entry.input) for entry in read(typed).entries] == expected


@pytest.mark.parametrize(
    ("line", "expected_text"),
    [
        ("@daily -q x", "unknown option -q"),
        ("0 0 * * * * x", "five fields"),
        ("@hourli x", "@hourly"),
        ("* * * * *", "no command"),
        ("0 0 31 2 * x", "day-of-month"),
        ("0 0 * * fri-mon x", "day-of-week"),
    ],
)
def test_line_that_can_never_fire_is_reported(line: str, expected_text: str) -> None:
    """A line that can never fire gets a remark that gives the reason."""
    (remark,) = read(line).remarks
    assert expected_text in remark.text


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("/opt/backup.sh --full", "backup"),
        ("flock -n /tmp/a.lock /opt/sync.sh >> /tmp/log 2>&1", "sync"),
        ("cd /srv && /usr/bin/python3 -m app.tidy --all", "app-tidy"),
        ("[ -x /a ] && if [ ! -d /run ]; then /usr/lib/php/sessionclean; fi", "sessionclean"),
        ("test -x /usr/bin/certbot && perl -e 'sleep int(rand(9))' && certbot -q renew", "certbot"),
        ("LANG=C nice -n 19 updatedb", "updatedb"),
        ("sudo -u www php /var/www/cron.php", "cron"),
        ("/var/lib/7z.sh", "7z"),
        ("echo hello", "line"),
        ("", "line"),
    ],
)
def test_schedules_are_named_after_their_programs(command: str, name: str) -> None:
    """A schedule gets a short, stable name from the main program of its command."""
    assert program_of(command) == name


def test_lines_with_the_same_program_get_distinct_names() -> None:
    """Lines that run the same program are numbered in file order."""
    crontab = read("0 1 * * * tidy a\n0 2 * * * tidy b")
    assert [entry.name for entry in crontab.entries] == ["cron.tidy", "cron.tidy-2"]


def test_handlers_run_commands_as_cron_does(tmp_path: Path) -> None:
    """A command runs in the home directory, with the crontab's variables, input and shell."""
    crontab = (
        f"HOME={tmp_path}\nWHO='it''s'\n"
        '* * * * * printf "\\%s|$WHO|$(pwd)|$(cat)"%one%END%two\n'
        "* * * * * printf '''x''' ; cat\n"
        "SHELL=/bin/bash\n* * * * * [[ a == a ]] && printf bash\n"
    )
    text = handlers_text(read(crontab).entries, 30_000)
    config, problems = parse_hooks(tomli.loads(text)["hooks"])
    assert problems == []
    assert config is not None
    printed = []
    for row in tomli.loads(text)["hooks"]["handlers"]:
        command = row["command"]
        arguments = ["/bin/sh", "-c", command] if row.get("shell") else command
        result = subprocess.run(
            arguments, input="event", capture_output=True, text=True, check=True
        )
        printed.append(result.stdout)
    assert printed == [f"|it''s|{tmp_path}|one\nEND\ntwo", "x", "bash"]


def test_ambiguous_user_column_is_not_guessed() -> None:
    """A word that is both a user and a program, like Debian's `mail`, needs an explicit flag."""
    with pytest.raises(ValueError, match="--users or --no-users"):
        read_crontab("@daily mail -s hi", is_user=lambda _: True, is_program=lambda _: True)


def test_a_command_keeps_its_last_backslash() -> None:
    """A trailing backslash stays in the command and is not mistaken for the start of the input."""
    (entry,) = read("@daily echo \\").entries
    assert (entry.command, entry.input) == ("echo \\", None)


@pytest.mark.parametrize(
    ("crontab", "printed"),
    [
        ("LOGNAME=x\n@daily printenv LOGNAME USER SHELL HOME", "{0} {0} /bin/sh {1}"),
        ("SHELL=/bin/bash\nMAILTO=ann\n@daily printenv SHELL MAILTO", "/bin/bash ann"),
        ("LANG=de_DE\n@daily echo $LANG $LC_ALL", "de_DE"),
        (f"SHELL={sys.executable}\n@daily print('it' + input())%s", "its"),
        ("@daily -n wc -c%", "0"),
    ],
)
def test_a_command_gets_the_environment_of_cron(crontab: str, printed: str, tmp_path: Path) -> None:
    """If the node passes on no HOME, the script asks the user database."""
    user = pwd.getpwuid(os.getuid()).pw_name
    getent = tmp_path / "getent"  # the user who runs this test may have no home directory
    getent.write_text(f'#!/bin/sh\n[ "$*" = "passwd {user}" ] && echo "{user}:x:1:1::{tmp_path}:"')
    getent.chmod(0o755)
    environment = {**BASE_ENVIRONMENT, "PATH": f"{tmp_path}:{BASE_ENVIRONMENT['PATH']}"}
    (entry,) = read(crontab).entries
    output = subprocess.check_output(["/bin/sh", "-c", script(entry)], env=environment)
    assert output.decode().split() == printed.format(user, tmp_path).split()


@pytest.mark.parametrize(
    ("crontab", "text"),
    [
        ("CRON_TZ=Asia/Tokyo", "Debian's cron ignores this and uses UTC"),
        ("CRON_TZ=Asia/Tokyo\nCRON_TZ=", "in the time of UTC"),
        ("TZ=Asia/Tokyo", "not for their times"),
        ("my.name=1", "not set"),
        ("RANDOM_DELAY=1441", "no delay"),
        ("0~59 * * * * /bin/x", "is fixed as"),
        ("*/90 * * * * /bin/x", "90m"),
        ("@daily -n /bin/x", "-n has no effect"),
        ("@daily deploy tidy --all", "if it is a user, pass --users"),
    ],
)
def test_a_difference_from_cron_is_reported(crontab: str, text: str) -> None:
    """The line is not left out."""
    found = read(crontab)
    texts = [remark.text for remark in found.remarks if not remark.is_problem]
    assert text in [*texts, *(note for entry in found.entries for note in entry.notes)][-1]


@pytest.mark.parametrize(
    "crontab",
    ["@daily deploy /opt/x", "@daily deploy cd /x", "@daily www tidy\n@daily deploy tidy"],
)
def test_a_user_of_another_machine_does_not_become_the_command(crontab: str) -> None:
    """The flag decides, and so does a line that cannot have a user."""
    with pytest.raises(ValueError, match=r'"deploy" is neither .* --users'):
        read_crontab(crontab, is_user=lambda name: name == "www", is_program=lambda _: False)
    assert read_crontab(crontab, has_users=True).entries[-1].user == "deploy"
    assert not read(f"{crontab}\n@daily /opt/x").has_users


def test_a_handler_of_the_first_release_is_recognized() -> None:
    """Its script lacks the variables that cron sets."""
    (entry,) = read("MAILTO=ann\nA=1\n@daily tidy").entries
    text = 'export A=1\ncd "${HOME:-/}" || exit\nexec < /dev/null\ntidy'
    assert is_handler_of(entry, {"command": [text]})
