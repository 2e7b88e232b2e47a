"""Importing a crontab again, against a real node whose handlers may be out of date."""

from pathlib import Path

import pytest

from cluster.cli.schedules.crontab import FILE_BYTES_MAX
from hooks.crontabs.crontab import read_crontab
from hooks.crontabs.crontab_handlers import handlers_text
from hooks.crontabs.crontab_import import submission
from tests.harness.cli_node import CommandResult, run, running_node
from tests.harness.waiting import until_sync
from tremula.client.blocking import BlockingClient, open_client


def _import(address: str, text: str, *options: str) -> CommandResult:
    arguments = "schedule", "import", "-", "--zone", "UTC", "--endpoints", address
    ran = run(*arguments, *options, stdin=text)
    assert ran.code == 0, ran.err
    return ran


def _jobs(client: BlockingClient) -> dict[str, str]:
    return {row["name"]: row["definition"]["effects"][0][1][1] for row in client.schedules.list()}


def _run(client: BlockingClient, name: str) -> int:
    client.schedules.run(name)
    return int(client.queue("cron").list()[-1]["id"])


def test_deleting_a_line_removes_its_schedule_and_its_waiting_job(tmp_path: Path) -> None:
    """The other line keeps its schedule, its job and its handler."""
    purge, mail = "0 3 1 1 * php artisan purge\n", "5 3 1 1 * php artisan mail\n"
    with running_node(tmp_path) as address, open_client(address) as client:
        _import(address, purge + mail)
        before = _jobs(client)
        waiting = [_run(client, name) for name in before]
        by_hand = client.submit("cron", "mine", {"command": "x"}, unique_key="mine").id
        again = _import(address, mail, "--json").json
        assert (again["removed"], again["lines"][0]["result"]) == (["cron.artisan"], "as it was")
        assert _jobs(client) == {"cron.artisan-2": before["cron.artisan-2"]}
        states = [client.job("cron", each).info()["state"] for each in (*waiting, by_hand)]
        assert states == ["cancelled", "ready", "ready"]


@pytest.mark.slow
def test_an_old_job_name_is_kept_only_if_its_handler_runs_the_line(tmp_path: Path) -> None:
    """The stored jobs are named by position, and the node still has those handlers."""
    crontab = f"HOME={tmp_path}\n0 3 1 1 * touch a\nWHO=ann\n0 4 1 1 * touch $WHO\n"
    entries = read_crontab(crontab).entries
    handlers = handlers_text(entries, 30_000)
    for entry in entries:
        handlers = handlers.replace(entry.job, entry.label)
    with running_node(tmp_path, handlers) as address, open_client(address) as client:
        for entry in entries:
            effect = submission("cron", entry.label, entry.payload, None)
            client.schedules.add(entry.name, str(entry.timing.cron), effect)
        changed = crontab.replace("WHO=ann", "WHO=bob")
        results = [line["result"] for line in _import(address, changed, "--json").json["lines"]]
        assert results[1::2] == ["as it was", "changed"]
        assert _jobs(client) == {"cron.touch": "touch", "cron.touch-2": _job_of(changed, 1)}
        client.job("cron", _run(client, "cron.touch")).wait(timeout="60s")
        assert (tmp_path / "a").exists()
        written = _import(address, changed, "--handlers", "-").out
        assert all(f'job = "{job}"' in written for job in _jobs(client).values())
        assert _jobs(client)["cron.touch"] == _job_of(changed, 0)


def _job_of(crontab: str, number: int) -> str:
    return read_crontab(crontab).entries[number].job


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("#" * (FILE_BYTES_MAX - 20) + "\n@daily rm -r /srv/shop/tmp", "larger than 1048576 bytes"),
        ("@daily " + "x" * 70_000, "line 1 has more than 65536 characters"),
        ("@daily x\n" * 10_001, "more than 10000 lines"),
        ("".join(f"V{n}=1\n" for n in range(5_000)), "variables have more than 16384"),
        ("@daily root tidy\n@daily no-such-user tidy", "--users or --no-users"),
    ],
    ids=["file", "line", "lines", "variables", "users"],
)
def test_a_crontab_is_read_whole_or_refused(text: str, message: str) -> None:
    """The exit code is not 0, and the message names the cause."""
    refused = run("schedule", "import", "-", "--zone", "UTC", "--dry-run", stdin=text)
    assert (refused.code, refused.out) == (2, "")
    assert message in refused.err


@pytest.mark.slow
def test_the_handlers_file_always_validates(tmp_path: Path) -> None:
    """A line that no node would load is left out. Too many lines fail before any change."""
    file, config = tmp_path / "cron.toml", tmp_path / "limits.toml"
    config.write_text('[node]\nname = "a"\ndata_dir = "d"\n[limits.hooks]\nhandlers_max = 65\n')
    command = "schedule", "import", "-", "--zone", "UTC", "--handlers", str(file)
    many = "@daily /bin/x\n" * 65
    refused = run(*command, stdin=many)
    assert (refused.code, "--node-config" in refused.err, file.exists()) == (2, True, False)
    assert run(*command, "--dry-run", "--node-config", str(config), stdin=many).code == 0
    assert run(*command, "--timeout", "13h", stdin="@daily /bin/x").code == 2
    text = f"@daily /bin/x\n@daily /bin/{'y' * 4_096}\n@reboot /bin/z\nA=\0\n@daily /bin/z"
    with running_node(tmp_path) as address:
        partial = run(*command, "--endpoints", address, stdin=text)
    assert (partial.code, "3 lines left out: 2, 3, 5" in partial.err) == (1, True)
    assert "ok, 1 handler: cron.x" in run("hook", "validate", str(file)).out


def test_a_background_process_outlives_its_job(tmp_path: Path) -> None:
    """The process continues only after the job has completed."""
    crontab = f"HOME={tmp_path}\n@yearly timeout 60 sh -c 'until rm go; do sleep .05; done' &"
    handlers = handlers_text(read_crontab(crontab).entries, 30_000)
    with running_node(tmp_path, handlers) as address, open_client(address) as client:
        _import(address, crontab)
        (name,) = _jobs(client)
        client.job("cron", _run(client, name)).wait(timeout="60s")
        (tmp_path / "go").touch()
        until_sync(lambda: not (tmp_path / "go").exists())
