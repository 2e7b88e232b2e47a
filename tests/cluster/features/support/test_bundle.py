"""A support bundle of a real node that has a marked secret in every place that can hold one."""

import json
import tarfile
from pathlib import Path

import pytest

from cluster.features.support.allow_list import REDACTED, safe_finding
from tests.harness.ports import free_ports
from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import responding, running_receiver
from tests.harness.waiting import until

MARK = "s3cr3t"
SETTINGS = """
[gateway]
listen = "127.0.0.1:{port}"
[[webhooks.incoming]]
path = "/hooks/MARK"
sender = "github"
secret_file = "secret"
topic = "github.>"
[jwt]
issuer = "https://issuer.invalid/MARK"
jwks_url = "{url}/keys?key=MARK"
open_networks = ["127.0.0.0/8"]
roles = {{ MARK = "admin" }}
[hooks]
directory = "hooks.d"
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
[[hooks.capture]]
prefix = "MARK/"
mode = "hash"
[[hooks.handlers]]
name = "script"
pattern = "t"
type = "shell"
command = ["sh", "-c", "cat >&2; echo MARK $PASSWORD >&2; exit 1"]
env = ["PASSWORD"]
filter = 'event.key != "MARK"'
on_failure = "block"
max_attempts = 1
[[hooks.handlers]]
name = "chat"
pattern = "t"
type = "webhook"
url = "{url}/MARK?token=MARK"
headers = {{ X-Api-Key = "MARK" }}
secret_file = "secret"
max_attempts = 1
[[hooks.handlers]]
name = "copy"
pattern = "never"
type = "forward"
target_cluster = "127.0.0.1:{port}"
target_token_file = "secret"
[[hooks.schedules]]
name = "nightly"
when = "0 3 * * *"
put = "MARK"
payload = {{ password = "MARK" }}
[[hooks.veto]]
name = "rule"
keys = "MARK/guarded/"
require = 'json.password != "MARK"'
reason = "MARK"
"""


def read_bundle(path: Path) -> dict[str, str]:
    with tarfile.open(path) as archive:
        return {
            member.name.partition("/")[2]: archive.extractfile(member).read().decode()
            for member in archive
        }


@pytest.mark.slow
async def test_a_bundle_has_diagnostics_but_no_secrets(tmp_path: Path) -> None:
    """That holds for an admin, for a caller who may only observe, and for a stopped node."""
    (tmp_path / "secret").write_text(f"whsec_{MARK * 6}")
    (tmp_path / "hooks.d").mkdir()
    (tmp_path / "hooks.d" / "broken.py").write_text(f"raise ValueError('{MARK}')")
    environment = {"PASSWORD": MARK, "TREMULA__JWT__AUDIENCE": MARK}
    with running_receiver(responding(500, MARK.encode())) as receiver:
        settings = SETTINGS.format(port=free_ports().client, url=receiver.url).replace("MARK", MARK)
        cluster = RealCluster(tmp_path, "a", tls=True, settings=settings, environment=environment)
        async with cluster, cluster.client() as client:
            options = {"token": MARK, "headers": {"x-key": MARK}, "body": f'{{"k": "{MARK}"}}'}
            webhook = await client.webhooks.create(f"{receiver.url}/{MARK}", "t", options)
            token = await client.tokens.create("watcher", grants=["observe"])
            (tmp_path / "token").write_text(token["token"])
            await client.put(f"data/{MARK}", MARK)
            await client.publish("t", MARK, key=f"k/{MARK}")

            async def doctor_quotes_an_error() -> bool:
                findings = await client.request("doctor.node")
                return any("has failed" in f["detail"] and MARK in f["detail"] for f in findings)

            await until(doctor_quotes_an_error)
            admin = await cluster.cli("support-bundle", f"{tmp_path}/admin.tgz")
            observer = await cluster.cli(
                "support-bundle", f"{tmp_path}/observer.tgz", "--token-file", f"{tmp_path}/token"
            )
            again = await cluster.cli("support-bundle", f"{tmp_path}/admin.tgz")
            await cluster.stop("a")
            config = "--config", str(cluster.nodes["a"].file)
            down = await cluster.cli(
                "support-bundle", f"{tmp_path}/down.tgz", *config, "--timeout=1"
            )

    runs = admin, observer, again, down
    assert [run.returncode for run in runs] == [0, 0, 2, 4], runs
    assert "incomplete" in observer.stderr
    bundles = {n: read_bundle(tmp_path / f"{n}.tgz") for n in ("admin", "observer", "down")}
    assert (tmp_path / "admin.tgz").stat().st_mode & 0o777 == 0o600
    for secret in (MARK, token["token"], webhook["secret"], "PRIVATE KEY"):
        assert not [(b, n) for b, files in bundles.items() for n in files if secret in files[n]]
    config = json.loads(bundles["admin"]["nodes/a/config.json"])
    handlers = {each["name"]: each for each in config["hooks"]["handlers"]}
    assert handlers["script"]["pattern"] == "t"
    assert handlers["script"]["settings"]["command"] == REDACTED
    assert (config["node"]["name"], config["log"]["level"]) == ("a", "info")
    assert "script: event" in bundles["admin"]["doctor.json"]
    assert "tremula_build_info" in bundles["admin"]["nodes/a/metrics.txt"]
    assert sorted(bundles["observer"]) == ["bundle.json", "doctor.json", "status.json"]
    assert json.loads(bundles["down"]["config.json"])["node"]["name"] == "a"


def test_the_detail_of_an_unknown_check_is_redacted() -> None:
    """A newer node may have checks that this release does not know."""
    finding = {"check": "new", "level": "warning", "detail": MARK, "remedy": ""}
    assert safe_finding(finding) == {**finding, "detail": REDACTED}
