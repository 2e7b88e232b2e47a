"""Tests for the certificate authority and the TLS contexts, using real in-memory handshakes."""

import datetime
import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from cluster.core.security import certs
from cluster.core.security.self_check import certificate_problems
from tests.cluster.certificates import CertificateAuthority
from tremula.net import tls
from tremula.net.identity import CertificateError, HolderKind

NOW = datetime.datetime.now(datetime.UTC)


def _authority(directory: Path, *nodes: str, clients: tuple[str, ...] = ()) -> Path:
    certs.create_ca(directory, "test", NOW)
    for name in nodes:
        certs.issue(directory, name, kind=HolderKind.NODE, hosts=("127.0.0.1",), days=1, now=NOW)
    for name in clients:
        certs.issue(directory, name, kind=HolderKind.CLIENT, hosts=(), days=1, now=NOW)
    return directory


def _server(directory: Path, name: str) -> ssl.SSLContext:
    ca, crt, key = directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key"
    return tls.server_context(ca, crt, key)


def _client(directory: Path, name: str | None) -> ssl.SSLContext:
    if name is None:
        return tls.client_context(directory / "ca.crt")
    return tls.client_context(
        directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key"
    )


def _handshake(
    server: ssl.SSLContext, client: ssl.SSLContext, host: str
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run an in-memory handshake and return both ends; the first side to reject it raises."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    client_end = client.wrap_bio(to_client, to_server, server_hostname=host)
    done = {id(server_end): False, id(client_end): False}
    for _ in range(10):
        for end in (client_end, server_end):
            try:
                end.do_handshake()
                done[id(end)] = True
            except ssl.SSLWantReadError:
                pass
        if all(done.values()):
            return server_end, client_end
    raise AssertionError("the handshake did not end")


def test_handshake_identifies_both_sides(tmp_path: Path) -> None:
    """After a handshake each side knows the name and the kind of the other."""
    _authority(tmp_path, "a", clients=("alice",))
    server, client = _handshake(_server(tmp_path, "a"), _client(tmp_path, "alice"), "127.0.0.1")
    assert tls.subject_of(server.getpeercert()) == tls.Subject(name="alice", kind="client")
    subject = tls.subject_of(client.getpeercert())
    assert subject is not None
    assert (subject.name, subject.is_node, client.version()) == ("a", True, "TLSv1.3")


def test_node_certificate_is_valid_for_the_node_name(tmp_path: Path) -> None:
    """A peer's certificate can be verified by node name, whichever address was dialed."""
    _authority(tmp_path, "a", "b")
    _handshake(_server(tmp_path, "a"), _client(tmp_path, "b"), "a")


def test_wrong_host_is_refused(tmp_path: Path) -> None:
    """A client rejects a server whose certificate does not list the dialed host."""
    _authority(tmp_path, "a", "b")
    with pytest.raises(ssl.SSLCertVerificationError, match="not valid for 'elsewhere'"):
        _handshake(_server(tmp_path, "a"), _client(tmp_path, "b"), "elsewhere")


def test_caller_without_certificate_is_refused(tmp_path: Path) -> None:
    """A server rejects a client that presents no certificate."""
    _authority(tmp_path, "a")
    with pytest.raises(ssl.SSLError, match=r"(?i)peer did not return a certificate"):
        _handshake(_server(tmp_path, "a"), _client(tmp_path, None), "a")


def test_certificate_from_another_ca_is_refused(tmp_path: Path) -> None:
    """A certificate from another CA is rejected even if the names are the same."""
    ours, theirs = _authority(tmp_path / "1", "a"), _authority(tmp_path / "2", "a")
    with pytest.raises(ssl.SSLCertVerificationError):
        _handshake(_server(ours, "a"), _client(theirs, "a"), "a")


def test_client_certificate_cannot_serve(tmp_path: Path) -> None:
    """A client certificate is not accepted as a server certificate, even with a node's name."""
    _authority(tmp_path, "b", clients=("a",))
    with pytest.raises(ssl.SSLCertVerificationError):
        _handshake(_server(tmp_path, "a"), _client(tmp_path, "b"), "a")


def test_expired_certificate_is_refused(tmp_path: Path) -> None:
    """A server rejects a client certificate that has expired."""
    _authority(tmp_path, "a")
    past = NOW - datetime.timedelta(days=3)
    certs.issue(tmp_path, "old", kind=HolderKind.CLIENT, hosts=(), days=1, now=past)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        _handshake(_server(tmp_path, "a"), _client(tmp_path, "old"), "a")


def test_keys_are_private_and_nothing_is_overwritten(tmp_path: Path) -> None:
    """Key files have mode 0600, and creating a CA again fails instead of replacing it."""
    _authority(tmp_path, "a")
    assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.key")} == {0o600}
    before = (tmp_path / "ca.key").read_bytes()
    with pytest.raises(CertificateError, match="already exists"):
        certs.create_ca(tmp_path, "test", NOW)
    assert (tmp_path / "ca.key").read_bytes() == before


def test_info_has_name_kind_hosts_and_expiry(tmp_path: Path) -> None:
    """`read_info` returns the name, kind, hosts and expiry that were issued, for `doctor`."""
    _authority(tmp_path, "a")
    info = certs.read_info(tmp_path / "a.crt")
    assert (info.name, info.kind, info.hosts) == ("a", "node", ("a", "127.0.0.1"))
    assert info.not_after == (NOW + datetime.timedelta(days=1)).replace(microsecond=0)


def test_errors_name_the_unusable_file(tmp_path: Path) -> None:
    """The error for a missing, wrong, mismatched or encrypted file names that file."""
    _authority(tmp_path, "a", "b")
    ca, crt, key = tmp_path / "ca.crt", tmp_path / "a.crt", tmp_path / "a.key"
    with pytest.raises(CertificateError, match=r"none\.crt: cannot be read: No such file"):
        tls.client_context(tmp_path / "none.crt")
    with pytest.raises(CertificateError, match=r"a\.key: holds no certificate"):
        tls.client_context(key)
    with pytest.raises(CertificateError, match=r"a\.crt: cannot be used with .*b\.key"):
        tls.server_context(ca, crt, tmp_path / "b.key")
    private = serialization.load_pem_private_key(key.read_bytes(), password=None)
    (tmp_path / "locked.key").write_bytes(
        private.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )
    with pytest.raises(CertificateError, match=r"locked\.key: is encrypted"):
        tls.server_context(ca, crt, tmp_path / "locked.key")


def test_invalid_host_and_missing_ca_are_explained(tmp_path: Path) -> None:
    """`certs issue` explains why a host is invalid and never suggests a second CA."""
    with pytest.raises(CertificateError, match="existing CA with --dir"):
        certs.issue(tmp_path, "a", kind=HolderKind.NODE, hosts=(), days=1, now=NOW)
    _authority(tmp_path)
    for host, reason in (("a b", "has ' ' in it"), ("", "expected a host"), ("1.2.3.4.5", "IPv4")):
        with pytest.raises(CertificateError, match=reason):
            certs.issue(tmp_path, "a", kind=HolderKind.NODE, hosts=(host,), days=1, now=NOW)


def test_hosts_are_normalized_for_tls(tmp_path: Path) -> None:
    """Hosts with a trailing dot, an IPv6 zone or non-ASCII letters are normalized so TLS matches
    them."""
    _authority(tmp_path)
    requested = ("a.example.", "fe80::1%eth0", "bücher.example", "*.b.example")
    certs.issue(tmp_path, "a", kind=HolderKind.NODE, hosts=requested, days=1, now=NOW)
    hosts = certs.read_info(tmp_path / "a.crt").hosts
    assert hosts == ("a", "a.example", "fe80::1", "xn--bcher-kva.example", "*.b.example")
    for host in ("a.example", "fe80::1", "bücher.example", "c.b.example"):
        _handshake(_server(tmp_path, "a"), _client(tmp_path, "a"), host)


def test_external_and_intermediate_cas_are_trusted(tmp_path: Path) -> None:
    """A company CA is trusted even if it has no key usage extension or is an intermediate."""
    company = CertificateAuthority(tmp_path, "company")
    for authority in (company, CertificateAuthority(tmp_path, "issuing", root=company)):
        pem = authority.issue("a")
        server = tls.server_context(authority.path, pem, pem)
        _handshake(server, tls.client_context(authority.path, pem, pem), "127.0.0.1")


def _problems(ca: Path, certificate: Path, key: Path, has_peers: bool = True) -> list[str]:
    found = certificate_problems(ca, certificate, key, node="a", has_peers=has_peers)
    return [problem.partition(": ")[2] for problem in found]


def test_certificate_problems_are_detected_locally(tmp_path: Path) -> None:
    """A node detects locally why peers or clients would reject its certificate."""
    _authority(tmp_path, "a", "b", clients=("alice",))
    ca, key = tmp_path / "ca.crt", tmp_path / "a.key"
    assert _problems(ca, tmp_path / "a.crt", key) == []
    other = _problems(ca, tmp_path / "b.crt", tmp_path / "b.key")
    assert [problem[:20] for problem in other] == ["other nodes expect t", "'a' is not among its"]
    assert _problems(ca, tmp_path / "b.crt", tmp_path / "b.key", has_peers=False) == []
    (client,) = _problems(ca, tmp_path / "alice.crt", tmp_path / "alice.key", has_peers=False)
    assert client.startswith("clients of the node would refuse it: ")
    assert client.endswith("unsuitable certificate purpose")
    foreign = CertificateAuthority(tmp_path, "foreign")
    (problem,) = _problems(foreign.path, tmp_path / "a.crt", key)
    assert "signed by an unknown CA" in problem
