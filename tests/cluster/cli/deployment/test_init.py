"""`cluster init` writes valid files for any spelling of a host, and never overwrites one."""

import stat
import subprocess
from pathlib import Path

import pytest

from cluster.cli.nodes.configuration import missing_files
from cluster.core.config import NodeConfig, load
from cluster.core.config.gateway import settings_of
from cluster.core.security.certs import read_info
from tests.harness.cli_node import run
from tests.harness.paths import ROOT

NODES = "a=10.0.0.1,b=10.0.0.2,c=10.0.0.3"


def config_of(directory: Path, name: str) -> NodeConfig:
    """Load a node's configuration, and check the files that it names."""
    config = load(directory / name / "node.toml", {})
    assert [*missing_files(config), *config.warnings] == []
    return config


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def test_files_are_private_and_match_the_shipped_examples(tmp_path: Path) -> None:
    """The shipped configuration and unit are what the command writes."""
    assert run("init", "--nodes", NODES, str(tmp_path)).code == 0
    files = ["a.crt", "a.key", "ca.crt", "node.toml", "tremula.service"]
    assert sorted(path.name for path in (tmp_path / "a").iterdir()) == files
    for path in (*tmp_path.iterdir(), *tmp_path.glob("*/*.key")):
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0, path
    assert [*tmp_path.glob("*/ca.key")] == [tmp_path / "ca" / "ca.key"]
    written, example = (tmp_path / "a/node.toml", ROOT / "configs/production.toml")
    assert written.read_text().partition("[node]")[2] == example.read_text().partition("[node]")[2]
    unit = (ROOT / "configs/deploy/tremula.service").read_text()
    assert (tmp_path / "a/tremula.service").read_text() == unit


@pytest.mark.parametrize(
    ("nodes", "listen", "peer", "data_dir"),
    [
        (NODES, "10.0.0.2:7470", "10.0.0.2:7471", "/var/lib/tremula"),
        ("a=10.0.0.1, b = 10.0.0.2:8000", "10.0.0.2:8000", "10.0.0.2:8001", "/var/lib/tremula"),
        ("a=fd00::1,b=fd00::2", "[fd00::2]:7470", "[fd00::2]:7471", "/var/lib/tremula"),
        ("a=[fd00::1],b=[fd00::2]:9000", "[fd00::2]:9000", "[fd00::2]:9001", "/var/lib/tremula"),
        ("a=a.example,b=bü.example", "0.0.0.0:7470", "bü.example:7471", "/var/lib/tremula"),
        ("a=127.0.0.1,b=127.0.0.2", "127.0.0.2:7470", "127.0.0.2:7471", "b/data"),
        ("a=127.0.0.1,b=localhost", "localhost:7480", "localhost:7481", "b/data"),
        ("a=10.0.0.1,b=10.0.0.1", "10.0.0.1:7480", "10.0.0.1:7481", "b/data"),
        ("a=x,b=x,c=y", "0.0.0.0:7480", "x:7481", "/var/lib/tremula/b"),
    ],
)
def test_hosts(tmp_path: Path, nodes: str, listen: str, peer: str, data_dir: str) -> None:
    """Each form of a host gives valid listen addresses, peers and a data directory."""
    assert run("init", "--nodes", nodes, str(tmp_path)).code == 0
    config = config_of(tmp_path, "b")
    assert (str(config.listen.client), str(config.cluster.peers[1].address)) == (listen, peer)
    assert config.node.data_dir == tmp_path / data_dir


@pytest.mark.parametrize(
    "arguments",
    [
        "", "--nodes a", "--nodes a=", "--nodes =h", "--nodes a=h,", "--nodes ../a=h",
        "--nodes ca=h", "--nodes Admin=h", "--nodes a=h,A=g", "--nodes a=0.0.0.0",
        "--nodes a=h:65534", "--nodes a=h:0", "--nodes a=h:7000,b=h:7002", "--nodes a=http://h",
        '--nodes a=h"', "--nodes a=10.0.0.256", "--nodes a=127.0.0.1,b=10.0.0.2",
        "--nodes a=h:7000,b=h:7003 --gateway", "--nodes a=h:65533 --gateway",
        "--nodes a=h --host x/y", "--nodes a=h --add d=g", "--add d=g",
        "--nodes " + ",".join(f"n{number}=h" for number in range(10)),
    ],
)  # fmt: skip
def test_invalid_arguments_create_nothing(tmp_path: Path, arguments: str) -> None:
    """Arguments are checked before the directory is created."""
    assert run("init", *arguments.split(), str(tmp_path / "prod")).code == 2
    assert contents(tmp_path) == {}


@pytest.mark.parametrize("existing", ["ca", "c"])
def test_nothing_is_overwritten_or_left_behind(tmp_path: Path, existing: str) -> None:
    """A directory in the way stops the command, which removes the earlier ones again."""
    (tmp_path / existing).mkdir()
    (tmp_path / existing / "mine").write_text("kept")
    before = contents(tmp_path)
    result = run("init", "--nodes", NODES, str(tmp_path))
    assert (result.code, contents(tmp_path)) == (2, before)
    assert "never overwritten" in result.err


def test_environment_file_survives_any_directory_name(tmp_path: Path) -> None:
    """Paths in admin/env are quoted for the shell."""
    directory = tmp_path / "it's $HOME `x`"
    assert run("init", "--nodes", "a=::1", str(directory)).code == 0
    script = '. "$0" && test -f "$TREMULA_KEY" && printenv TREMULA_ENDPOINTS'
    printed = subprocess.check_output(["sh", "-c", script, directory / "admin/env"], text=True)
    assert printed == "[::1]:7470\n"


def test_added_nodes_join_the_nodes_with_known_addresses(tmp_path: Path) -> None:
    """An added node with a DNS name does not record it, so later ones leave it out."""
    run("init", "--nodes", "a=one.example,b=b", str(tmp_path))
    before = contents(tmp_path)
    for node in ("d=10.0.0.4:8000", "e=e", "f=10.0.0.6"):
        assert run("init", "--add", node, "--host", "lb.example", str(tmp_path)).code == 0
    assert run("init", "--add", "d=other.example", str(tmp_path)).code == 2
    assert before.items() <= contents(tmp_path).items()
    config = config_of(tmp_path, "f")
    joined = ["one.example:7471", "b:7471", "10.0.0.4:8001"]
    assert ([*map(str, config.cluster.join)], config.initial) == (joined, None)
    assert read_info(tmp_path / "f/f.crt").hosts == ("f", "10.0.0.6", "lb.example")


def test_a_name_can_be_reused_once_its_directory_is_moved(tmp_path: Path) -> None:
    """A replacement keeps the name and ports of the lost node."""
    run("init", "--nodes", NODES, str(tmp_path))
    (tmp_path / "c").rename(tmp_path / "c.old")
    (node,) = run("init", "--add", "c=10.0.0.3", "--json", str(tmp_path)).json["nodes"]
    assert node["peer"] == "10.0.0.3:7471"


@pytest.mark.parametrize(
    ("nodes", "listen", "host"),
    [
        ("a=127.0.0.1,b=localhost", "localhost:7483", "localhost"),
        ("a=fd00::1,b=fd00::2", "[fd00::2]:7473", "fd00::2"),
        ("a=h:7000,b=H:7004", "0.0.0.0:7007", "h"),
        ("a=a.example,b=bü.example", "0.0.0.0:7473", "xn--b-eha.example"),
    ],
)
def test_the_gateway_has_tls_and_the_names_of_its_certificate(
    tmp_path: Path, nodes: str, listen: str, host: str
) -> None:
    """This holds on loopback too."""
    run("init", "--nodes", nodes, "--gateway", "--host", "*.lb.example", str(tmp_path))
    config = config_of(tmp_path, "b")
    assert config.gateway is not None
    settings = settings_of(config.gateway, config.tls, config.limits.gateway)
    assert (str(settings.listen), settings.certificate) == (listen, tmp_path / "b/b.crt")
    names = host, "api.lb.example", "lb.example", "a.api.lb.example", "other.example"
    assert [*filter(settings.is_host, names)] == [host, "api.lb.example"]


def test_only_one_private_file_has_the_token(tmp_path: Path) -> None:
    """It is not printed, not even if it is mistaken for the hash. Added nodes get a gateway."""
    result = run("init", "--nodes", NODES, "--gateway", "--json", str(tmp_path))
    file = Path(result.json["token_file"])
    token = file.read_text().strip()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert [path for path, data in contents(tmp_path).items() if token in str(data)] == [file]
    added = run("init", "--add", "d=10.0.0.4", "--json", str(tmp_path)).json
    assert (added["token_file"], added["nodes"][0]["gateway"]) == (None, "https://10.0.0.4:7473")
    config = tmp_path / "a/node.toml"
    config.write_text(config.read_text().replace(file.with_name("token-hash").read_text(), token))
    refused = run("config", "check", str(config))
    assert "admin_token_hash" in refused.out + refused.err
    assert token not in result.out + result.err + refused.out + refused.err


@pytest.mark.parametrize(
    ("role", "note"),
    [("none", "has no rights"), ("reader", "has the role reader"), ("admin", "holder an admin")],
)
@pytest.mark.parametrize("folder", [".", "ca"])
def test_certs_issue_names_the_initial_role(
    tmp_path: Path, role: str, note: str, folder: str
) -> None:
    """It reads the role from the configuration beside the CA."""
    run("init", "--nodes", "a=h", str(tmp_path))
    config = tmp_path / "a/node.toml"
    config.write_text(config.read_text().replace('"none"', f'"{role}"'))
    assert note in run("certs", "issue", "app", "--client", "--dir", str(tmp_path / folder)).err


def test_a_new_cluster_declares_nothing_and_added_nodes_follow_the_first(tmp_path: Path) -> None:
    """A [hooks] section can still be appended, and a cluster without the setting stays so."""
    run("init", "--nodes", "a=a", str(tmp_path))
    file = tmp_path / "a/node.toml"
    text = file.read_text()
    assert config_of(tmp_path, "a").hooks.declarations == {}
    for name, edited, loop in [
        ("b", f'loop = "asyncio"\n{text}[hooks]\nrequired = true', "asyncio"),
        ("c", f'{text}[hooks]\nloop = "trio"', "trio"),
        ("d", text, None),
    ]:
        file.write_text(edited)
        run("init", "--add", f"{name}={name}", str(tmp_path))
        assert config_of(tmp_path, name).hooks.loop == loop
