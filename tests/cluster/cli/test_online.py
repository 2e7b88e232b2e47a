"""The text output, JSON output and exit codes of commands against a real node."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.cli_node import allow_slow_responses, run, run_at, running_node
from tests.harness.paths import ROOT
from tremula.client.blocking import open_client
from tremula.errors import LockTimeout, Timeout
from tremula.values.units import as_duration


def test_put_get_delete_round_trip(endpoint: str) -> None:
    """A value comes back as it was written; a deleted key is an error with exit code 1."""
    assert run_at(endpoint, "kv", "put", "k1", "hällo").out.startswith("revision ")
    assert run_at(endpoint, "kv", "get", "k1").out == "hällo\n"
    fields = run_at(endpoint, "kv", "get", "k1", "--json").json
    assert (fields["value"], fields["version"]) == ("hällo", 1)
    assert run_at(endpoint, "kv", "delete", "k1").code == 0
    gone = run_at(endpoint, "kv", "get", "k1")
    assert (gone.code, gone.err) == (1, "error: there is no key 'k1'\n")
    assert run_at(endpoint, "kv", "delete", "k1").code == 1


def test_increment_prints_the_sum(endpoint: str) -> None:
    """A value that is not an integer is an error with exit code 1."""
    assert run_at(endpoint, "kv", "increment", "n1").out == "1\n"
    assert run_at(endpoint, "kv", "increment", "n1", "--by", "-5", "--json").json["value"] == -4
    run_at(endpoint, "kv", "put", "n1", "x")
    refused = run_at(endpoint, "kv", "increment", "n1", "--json")
    assert (refused.code, json.loads(refused.err)["code"]) == (1, "invalid_counter")


def test_values_from_input_and_files_are_kept_byte_for_byte(endpoint: str, tmp_path: Path) -> None:
    """`-` reads standard input and `--file` a file. Binary values are base64 in JSON."""
    assert run_at(endpoint, "kv", "put", "k2", "-", stdin="a\nb").code == 0
    assert run_at(endpoint, "kv", "get", "k2", "--raw").out == "a\nb"
    (tmp_path / "binary").write_bytes(b"\xff\x00")
    assert run_at(endpoint, "kv", "put", "k2", "--file", str(tmp_path / "binary")).code == 0
    assert run_at(endpoint, "kv", "get", "k2", "--json").json["value_base64"] == "/wA="


def test_wrong_revision_says_what_to_do(endpoint: str) -> None:
    """A failed comparison is a definite error with a code, a hint and exit code 1."""
    run_at(endpoint, "kv", "put", "k3", "x")
    refused = run_at(endpoint, "kv", "put", "k3", "y", "--expected-revision", "0", "--json")
    error = json.loads(refused.err)
    assert (refused.code, error["code"], error["outcome"]) == (
        1,
        "revision_mismatch",
        "did not happen",
    )
    assert "Read the current value" in error["hint"]


def test_list_pages_counts_and_says_when_there_is_more(endpoint: str) -> None:
    """`kv list` shows a prefix in order, up to a limit; tables in a pipe are tab-separated."""
    for number in range(5):
        run_at(endpoint, "kv", "put", f"l/{number}", "v")
    listed = run_at(endpoint, "kv", "list", "l/", "--limit", "3", "--keys-only")
    lines = [line.split("\t") for line in listed.out.splitlines()]
    assert lines[0] == ["key", "revision", "version"]
    assert [line[0] for line in lines[1:]] == ["l/0", "l/1", "l/2"]
    assert "showing the first 3" in listed.err
    document = run_at(endpoint, "kv", "list", "l/", "--all", "--json").json
    assert (len(document["entries"]), document["more"]) == (5, False)
    assert run_at(endpoint, "kv", "list", "l/", "--count").out == "5\n"


def test_publish_and_subscribe(endpoint: str) -> None:
    """A published event is seen by a subscriber, as a line and as a CloudEvent."""
    published = run_at(
        endpoint, "pub", "orders.created", '{"id": 1}', "--key", "o1", "--header", "a=b", "--json"
    )
    revision = str(published.json["revision"])
    seen = run_at(endpoint, "sub", "orders.*", "--from", revision, "--count", "1")
    assert "orders.created  o1  " in seen.out
    event = run_at(endpoint, "sub", ">", "--from", revision, "--count", "1", "--json").json
    assert (event["type"], event["subject"], event["data"]) == ("orders.created", "o1", {"id": 1})


def test_watch_shows_only_the_prefix(endpoint: str) -> None:
    """`kv watch` skips changes to other keys."""
    first = run_at(endpoint, "kv", "put", "w/1", "a", "--json").json["revision"]
    run_at(endpoint, "kv", "put", "other", "b")
    run_at(endpoint, "kv", "put", "w/2", "c")
    watched = run_at(endpoint, "kv", "watch", "w/", "--from", str(first), "--count", "2")
    assert [line.split()[3] for line in watched.out.splitlines()] == ["w/1", "w/2"]


def test_reserved_topics_and_bad_patterns_are_refused(endpoint: str) -> None:
    """Invalid patterns are rejected locally, and reserved topics by the node."""
    reserved = run_at(endpoint, "pub", "hooks.kv.x", "y")
    assert (reserved.code, "are reserved" in reserved.err) == (1, True)
    assert run_at(endpoint, "pub", "a..b", "y").code == 2
    assert run_at(endpoint, "sub", "a.>.b").code == 2
    assert run_at(endpoint, "sub", "a", "--from", "yesterday").code == 2


def test_status_and_members(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`status` reports every endpoint, including unreachable ones."""
    allow_slow_responses(monkeypatch, endpoint)
    status = run_at(f"{endpoint},127.0.0.1:1", "status", "--timeout", "0.5", "--json")
    first, second = status.json["nodes"]
    assert (first["node"], first["role"], status.code) == ("solo", "leader", 0)
    assert "could not reach" in second["unreachable"]
    assert run_at(endpoint, "member", "list").out.splitlines()[1].split("\t")[:2] == [
        "solo",
        "voter",
    ]


def test_doctor_finds_a_healthy_cluster_healthy(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new cluster has no problems, and an unreachable node is one."""
    allow_slow_responses(monkeypatch, endpoint)
    healthy = run_at(endpoint, "doctor", "--json")
    levels = {finding["check"]: finding["level"] for finding in healthy.json["findings"]}
    assert (levels["node"], levels["packages"], healthy.code) == ("ok", "ok", 0)
    sick = run_at(f"{endpoint},127.0.0.1:1", "doctor", "--timeout", "0.5")
    assert (sick.code, "problem   node: could not reach" in sick.out) == (1, True)


def test_import_is_resumable_and_export_reads_back(endpoint: str, tmp_path: Path) -> None:
    """A second import of the same file writes nothing, and an export can be imported."""
    file = tmp_path / "in.ndjson"
    file.write_text("".join(f'{{"key": "i/{n}", "value": {{"n": {n}}}}}\n' for n in range(250)))
    first = run_at(endpoint, "kv", "import", str(file), "--batch", "20", "--json")
    assert first.json == {
        "records": 250, "written": 250, "unchanged": 0, "expired": 0, "complete": True,
    }  # fmt: skip
    again = run_at(endpoint, "kv", "import", str(file))
    assert "was already imported (250 records)" in again.out
    run_at(endpoint, "kv", "put", "i/7", "by hand")
    changed = run_at(endpoint, "kv", "import", str(file), "--changed-only")
    assert changed.out == "250 records: 1 written, 249 unchanged\n"
    out = tmp_path / "out.ndjson"
    assert run_at(endpoint, "kv", "export", "i/", "--file", str(out)).err == "250 keys\n"
    assert len(out.read_text().splitlines()) == 250


def test_bad_line_stops_an_import_with_its_number(endpoint: str, tmp_path: Path) -> None:
    """Records before the bad line are kept, and the import resumes there once it is fixed."""
    file = tmp_path / "in.ndjson"
    file.write_text('{"key": "b/1", "value": 1}\n{"key": "b/2"}\n')
    stopped = run_at(endpoint, "kv", "import", str(file), "--batch", "1")
    assert stopped.code == 1
    assert 'line 2: needs either "value" or "value_base64"' in stopped.err
    file.write_text('{"key": "b/1", "value": 1}\n{"key": "b/2", "value": 2}\n')
    assert run_at(endpoint, "kv", "import", str(file)).out == "2 records: 1 written, 0 unchanged\n"


def test_an_export_of_consul_or_etcd_is_imported_whole_or_not_at_all(
    endpoint: str, tmp_path: Path
) -> None:
    """The content decides the format, and keys that are left out are reported."""
    file = tmp_path / "backup"
    keys = [{"key": f"consul/{n}", "flags": 0, "value": "eA=="} for n in range(3)]
    file.write_text(json.dumps(keys)[:-1])
    refused = run_at(endpoint, "kv", "import", str(file), "--batch", "1")
    assert (refused.code, "Nothing was imported." in refused.err) == (1, True)
    assert run_at(endpoint, "kv", "export", "consul/").out == ""
    file.write_text(json.dumps(keys))
    assert run_at(endpoint, "kv", "import", str(file)).out == "3 records: 3 written, 0 unchanged\n"
    assert run_at(endpoint, "kv", "get", "consul/2").out.strip() == "x"
    file.write_text('{"header":{},"kvs":[{"key":"ZXRjZA==","value":"eA==","lease":7}],"count":1}')
    skipped = run_at(endpoint, "kv", "import", str(file))
    assert skipped.out == "1 record: 0 written, 0 unchanged, 1 skipped\n"
    assert '"etcd"' in skipped.err
    kept = run_at(endpoint, "kv", "import", str(file), "--keep-leased", "--restart", "--json")
    assert (kept.json["written"], kept.json["skipped"], len(kept.json["warnings"])) == (1, 0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "warns"),
    [("put moving/1 new", True), ("delete moving/1", True), ("put elsewhere new", False)],
)
def test_an_export_warns_if_its_keys_change(endpoint: str, change: str, warns: bool) -> None:
    """A full pipe holds the export while the change happens."""
    with open_client(endpoint) as client:
        client.put("moving/1", "x" * 1_200_000)
    command = [sys.executable, "-m", "cluster.cli", "kv", "export", "moving/", "-e", endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as export:
        assert export.stdout is not None
        export.stdout.read(1)
        assert run_at(endpoint, "kv", *change.split()).code == 0
        _, errors = export.communicate()
    run_at(endpoint, "kv", "delete", "moving/1")
    assert (export.returncode, b"keys changed" in errors) == (0, warns)


def test_a_leased_key_is_exported_but_not_restored(endpoint: str, tmp_path: Path) -> None:
    """Without its lease, nothing would delete it."""
    lease = run_at(endpoint, "lease", "grant", "1h").out.strip()
    run_at(endpoint, "kv", "put", "leased/1", "x", "--lease", lease)
    file = tmp_path / "leased.ndjson"
    for command in (("export", "leased/"), ("list", "leased/", "--all", "--json")):
        file.write_text(run_at(endpoint, "kv", *command).out)
        assert lease in file.read_text()
        assert run_at(endpoint, "kv", "import", str(file), "--restart", "--json").json["skipped"]


def test_a_backup_is_imported_in_spite_of_a_veto_rule(endpoint: str, tmp_path: Path) -> None:
    """--break-glass works for keys and events, and the import resumes where the rule stopped it."""
    keys, events = tmp_path / "keys.ndjson", tmp_path / "events.ndjson"
    keys.write_text('{"key": "glass/1", "value": 1}\n{"key": "glass/2", "value": 0}\n')
    assert run_at(endpoint, "pub", "glass.broken", "0").code == 0
    exported = run_at(endpoint, "event", "export", "--pattern", "glass.>", "--file", str(events))
    assert exported.code == 0, exported.err
    made = run_at(
        endpoint, "veto", "set", "glass", "json > 0", "--keys", "glass/", "--topics", "glass.>"
    )
    assert made.code == 0, made.err
    for command, file in (("kv", keys), ("event", events)):
        refused = run_at(endpoint, command, "import", str(file))
        assert (refused.code, '"glass" refuses it' in refused.err) == (1, True), refused
        assert run_at(endpoint, command, "import", str(file), "--break-glass", "restored").code == 0
    assert run_at(endpoint, "kv", "get", "glass/2").out == "0\n"
    assert run_at(endpoint, "veto", "remove", "glass").code == 0


def test_a_veto_rule_may_ask_a_program(endpoint: str) -> None:
    """The rule sends requests to a topic. The error names the first rule that rejects."""
    asked = run_at(endpoint, "veto", "set", "asked", "--ask", "checks.it", "--keys", "asked/")
    assert asked.code == 0, asked.err
    assert '"asked" refuses it: no answer' in run_at(endpoint, "kv", "put", "asked/1", "x").err
    first = run_at(endpoint, "veto", "set", "first", "false", "--keys", "asked/", "--priority", "1")
    assert first.code == 0, first.err
    assert '"first" refuses it' in run_at(endpoint, "kv", "put", "asked/1", "x").err
    for name in ("asked", "first"):
        assert run_at(endpoint, "veto", "remove", name).code == 0


def test_a_replaced_file_is_a_new_import(endpoint: str, tmp_path: Path) -> None:
    """After an import was finished, a file that begins in another way is imported from its start,
    and of one that grew only what is new."""
    file = tmp_path / "nightly.csv"
    file.write_text("key,value\nn/1,1\nn/2,2\n")
    assert run_at(endpoint, "kv", "import", str(file)).out == "2 records: 2 written, 0 unchanged\n"
    file.write_text("key,value\nn/1,1\nn/2,2\nn/3,3\n")
    assert run_at(endpoint, "kv", "import", str(file)).out == "3 records: 1 written, 0 unchanged\n"
    file.write_text("key,value\nn/1\nn/2,2\n")
    assert "line 2: has 1 columns" in run_at(endpoint, "kv", "import", str(file)).err
    assert "line 2: has 1 columns" in run_at(endpoint, "kv", "import", str(file)).err
    file.write_text("key,value\nn/1,one\nn/2,2\n")
    assert run_at(endpoint, "kv", "import", str(file)).out == "2 records: 2 written, 0 unchanged\n"
    file.write_text("key,value\nn/1,1\nn/2,2\n")
    ran = run_at(endpoint, "kv", "import", str(file), "--changed-only")
    assert ran.out == "2 records: 1 written, 1 unchanged\n"


def test_an_export_keeps_the_expiry_of_a_key(endpoint: str, tmp_path: Path) -> None:
    """Otherwise an expired service registration would come back permanently."""
    run_at(endpoint, "kv", "put", "ttl/a", "up", "--ttl", "1h")
    (before,) = run_at(endpoint, "kv", "list", "ttl/", "--json").json["entries"]
    file = tmp_path / "ttl.ndjson"
    run_at(endpoint, "kv", "export", "ttl/", "--file", str(file))
    assert json.loads(file.read_text())["expires_ms"] == before["expires_ms"]
    run_at(endpoint, "kv", "put", "ttl/a", "up")
    assert run_at(endpoint, "kv", "import", str(file)).code == 0
    (after,) = run_at(endpoint, "kv", "list", "ttl/", "--json").json["entries"]
    assert abs(after["expires_ms"] - before["expires_ms"]) < 60_000


def test_csv_is_imported_by_its_columns(endpoint: str, tmp_path: Path) -> None:
    """A CSV file's header says which column is the key."""
    file = tmp_path / "people.csv"
    file.write_text("id,name\nc/7,Eve\n")
    assert run_at(endpoint, "kv", "import", str(file), "--key-column", "id").code == 0
    assert run_at(endpoint, "kv", "import", str(file), "--separator", "::").code == 2
    assert run_at(endpoint, "kv", "import", str(file), "--encoding", "klingon").code == 2
    assert run_at(endpoint, "kv", "get", "c/7").out == '{"name": "Eve"}\n'


@pytest.mark.parametrize(
    "options",
    [
        ("--workload", "put", "--depth", "8"),
        ("--workload", "put", "--batch", "10", "--connections", "2", "--to", "spread"),
        ("--workload", "get", "--keys", "50"),
        ("--workload", "publish", "--rate", "100"),
        ("--workload", "publish", "--batch", "10", "--depth", "4"),
        ("--workload", "watch", "--rate", "100"),
        ("--workload", "deliver", "--rate", "100"),
    ],
)
def test_bench_measures_each_workload(endpoint: str, options: tuple[str, ...]) -> None:
    """Every workload yields operations, percentiles and no errors."""
    times = ("--seconds", "0.3", "--warm-up", "0.05", "--json")
    (result,) = run_at(endpoint, "bench", *options, *times).json["results"]
    assert result["requests"] > 0
    assert result["errors"] == {}
    assert 0 < result["latency_ms"]["p50"] <= result["latency_ms"]["max"]


@pytest.mark.parametrize("workload", ["partitioned", "competing"])
def test_bench_has_members_take_every_event_once(endpoint: str, workload: str) -> None:
    """All events that were published are consumed, and the group is gone afterwards."""
    options = ("-w", workload, "--connections", "2", "--events", "700", "--seconds", "20", "--json")
    (result,) = run_at(endpoint, "bench", *options).json["results"]
    assert (result["requests"], result["errors"]) == (700, {})


@pytest.mark.slow
def test_bench_of_jobs_completes_all_of_them(endpoint: str) -> None:
    """Each workload ends when its jobs have finished, and leaves no queue behind."""
    options = ("--events", "1200", "--connections", "2", "--seconds", "0.3", "--warm-up", "0.05")
    *rates, start = run_at(endpoint, "bench", "jobs", *options, "--json").json["results"]
    assert [result["requests"] for result in rates] == [1200] * 3
    assert 0 < start["parts_ms"]["submitted"]["p50"] <= start["latency_ms"]["max"]
    with open_client(endpoint) as client:
        assert client.queues() == []


@pytest.mark.slow
def test_bench_of_hooks_reports_a_missing_handler(endpoint: str) -> None:
    """Nothing is published, and the hint says how to add the handler."""
    refused = run_at(endpoint, "bench", "hooks")
    assert refused.code == 1
    assert 'this cluster has no handler "bench"' in refused.err
    assert "configs/bench-hooks.toml" in refused.err
    assert run_at(endpoint, "bench", "hook").code == 2


@pytest.mark.slow
def test_bench_of_hooks_measures_both_ways(tmp_path: Path) -> None:
    """With the file from the hint, every event is handled and every marker returns."""
    configuration = ROOT / "configs" / "bench-hooks.toml"
    options = ("--events", "700", "--seconds", "0.5", "--warm-up", "0.1", "--json")
    with running_node(tmp_path, configuration.read_text()) as address:
        handled, reaction = run_at(address, "bench", "hooks", *options).json["results"]
        (arrival,) = run_at(address, "bench", "webhooks", *options).json["results"]
    assert (handled["requests"], handled["errors"]) == (700, {})
    assert (reaction["requests"] > 0, reaction["errors"]) == (True, {})
    assert reaction["parts_ms"]["written"]["p50"] <= reaction["latency_ms"]["max"]
    assert (arrival["requests"] > 0, arrival["errors"]) == (True, {})


def test_unreachable_cluster_is_exit_code_4() -> None:
    """The error comes with a hint."""
    refused = run("kv", "get", "x", "--endpoints", "127.0.0.1:1", "--timeout", "0.3")
    assert refused.code == 4
    assert "cluster dev" in refused.err


def test_deleting_a_prefix_needs_confirmation(endpoint: str) -> None:
    """Without --yes, a script gets the key count and nothing is deleted."""
    for key in ("gone/1", "gone/2", "kept"):
        run_at(endpoint, "kv", "put", key, "x")
    refused = run_at(endpoint, "kv", "delete", "--prefix", "gone/")
    assert (refused.code, "2 keys that begin with 'gone/'; use --yes" in refused.err) == (2, True)
    assert run_at(endpoint, "kv", "delete", "--prefix", "gone/", "--yes").out == "2 deleted\n"
    assert run_at(endpoint, "kv", "list", "gone/", "--count").out == "0\n"
    assert run_at(endpoint, "kv", "get", "kept").out == "x\n"


def test_transferring_to_the_leader_does_nothing(endpoint: str) -> None:
    """The output reports that."""
    assert run_at(endpoint, "leader", "transfer", "solo").out == "solo is already the leader\n"


@pytest.mark.parametrize(
    "command",
    [
        "backup create", "kv export --file", "event export --file", "dlq export g --file",
        "support-bundle", "schedule import - --handlers",
    ],
)  # fmt: skip
def test_a_directory_is_not_taken_for_an_output_file(
    endpoint: str, tmp_path: Path, command: str
) -> None:
    """A trailing slash is not dropped."""
    ran = run_at(endpoint, *command.split(), f"{tmp_path}/new/")
    assert (ran.code, "names a directory" in ran.err, [*tmp_path.iterdir()]) == (2, True, [])


def test_a_timeout_of_zero_does_not_wait(endpoint: str) -> None:
    """It takes what is free and returns what is finished."""
    with open_client(endpoint) as client:
        for lock in (
            client.lock("zero", timeout=0),
            client.lock("half", timeout="0.5ms"),
            client.semaphore("zeros", 1, timeout="0"),
            client.election("zero-leader").campaign(timeout=0),
        ):
            with lock, pytest.raises(LockTimeout):
                lock.acquire()
        with client.lock("zero"):
            held = run("lock", "zero", "--timeout", "0", "--json", "-e", endpoint)
            assert json.loads(held.err)["code"] == "lock_timeout"
        request = client.emit("zero.asked", b"")
        with pytest.raises(Timeout) as raised:
            client.reply(request, timeout="0s")
        assert raised.value.timeout_ms == 0
        client.respond(request, b"yes")
        for timeout_ms in (0, 1):
            reply = client.reply(request, keep=True, timeout=as_duration(timeout_ms))
            assert reply is not None
            assert reply.payload == b"yes"
