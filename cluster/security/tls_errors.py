"""What it means when TLS does not come about: OpenSSL says what it saw, people want to know why.

A caller without TLS at a port that wants it cannot read an alert in TLS. It gets one in plain
bytes, which clients of the cluster and peers know (`tls.ALERT`), or a page if it speaks HTTP.
"""

import ssl
from typing import Any, Final

from cluster.security.tls import ALERT, SPEAKS_TLS

HOSTS_SHOWN_MAX: Final = 10

_HANDSHAKE: Final = 0x16
_ALERT: Final = bytes((ALERT, 3, 1, 0, 2, 2, 70))  # fatal: protocol_version
_PAGE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n"
    b"Connection: close\r\n\r\n" + SPEAKS_TLS.encode() + b": use https://\n"
)

_MISMATCHES: Final = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
_UNKNOWN_ISSUER: Final = (2, 18, 19, 20, 21)  # the several ways in which a chain ends nowhere
_REASONS: Final = {
    "WRONG_VERSION_NUMBER": "the other side speaks no TLS",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other side wants a certificate of whoever calls",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not know the authority of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "our certificate has expired, says the other side",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other side does not accept our certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "our certificate may not be used for calling others",
}


def explained(error: ssl.SSLError, tls: ssl.SSLObject) -> str:
    """Why there is no session, for whoever wanted one; then the words of OpenSSL."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _MISMATCHES and (hosts := _presented_hosts(tls)):
            return f"its certificate is for {hosts}, not for {tls.server_hostname!r}"
        if error.verify_code in _UNKNOWN_ISSUER:
            return (
                f"an authority that we do not know signed its certificate ({error.verify_message})"
            )
        return f"its certificate does not count: {error.verify_message}"
    reason = _REASONS.get(error.reason or "")
    return f"{reason} ({error.reason})" if reason else str(error)


def answer_in_plain(first: bytes) -> bytes:
    """What to tell a caller whose first bytes are no TLS; nothing if they are."""
    if first[:1] == bytes((_HANDSHAKE,)):
        return b""
    return _PAGE if first.startswith((b"GET ", b"HEAD ")) else _ALERT


def _presented_hosts(tls: ssl.SSLObject) -> str:
    """The names in a certificate that was refused, as far as they can be read; nobody has vouched
    for them."""
    # Imported here: the library is large, and whoever connects would wait for it.
    from cryptography import x509

    from cluster.security.certs import UNREADABLE, hosts_of

    # Python has a public way to them from 3.13 on; 3.11 and 3.12 have what it is made of.
    source: Any = tls if hasattr(tls, "get_unverified_chain") else getattr(tls, "_sslobj", None)
    chain = source.get_unverified_chain() or ()
    if not chain:
        return ""
    leaf = chain[0]
    if not isinstance(leaf, bytes):
        leaf = ssl.PEM_cert_to_DER_cert(leaf.public_bytes())
    try:
        hosts = hosts_of(x509.load_der_x509_certificate(leaf))
    except UNREADABLE:
        return ""
    shown = ", ".join(repr(host) for host in hosts[:HOSTS_SHOWN_MAX])
    return f"{shown} and others" if len(hosts) > HOSTS_SHOWN_MAX else shown or "no host at all"
