"""Translate OpenSSL's handshake errors into their likely causes.

A plaintext client on a TLS port cannot read an encrypted alert. It gets an unencrypted one, which
our clients and peers recognize (`plaintext.ALERT`), or an error page if it speaks HTTP.
"""

import ssl
from typing import Final

from tremula.net.plaintext import ALERT, SPEAKS_TLS
from tremula.net.tls import unverified_hosts

HOSTS_SHOWN_MAX: Final = 10

_HANDSHAKE: Final = 0x16
_ALERT: Final = bytes((ALERT, 3, 1, 0, 2, 2, 70))  # fatal: protocol_version
_PAGE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n"
    b"Connection: close\r\n\r\n" + SPEAKS_TLS.encode() + b": use https://\n"
)

_MISMATCHES: Final = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
_UNKNOWN_ISSUER: Final = (2, 18, 19, 20, 21)  # the codes for a chain that reaches no trusted CA
_REASONS: Final = {
    "WRONG_VERSION_NUMBER": "the other side speaks no TLS",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other side requires a client certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not trust the CA of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the other side reports that our certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other side does not accept our certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "our certificate is not valid for client authentication",
}


def explain_error(error: ssl.SSLError, tls: ssl.SSLObject) -> str:
    """Return the likely cause of a failed handshake, followed by OpenSSL's own reason."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _MISMATCHES and (hosts := _presented_hosts(tls)):
            return f"its certificate is for {hosts}, not for {tls.server_hostname!r}"
        if error.verify_code in _UNKNOWN_ISSUER:
            return f"its certificate is signed by an unknown CA ({error.verify_message})"
        return f"its certificate is invalid: {error.verify_message}"
    reason = _REASONS.get(error.reason or "")
    return f"{reason} ({error.reason})" if reason else str(error)


def plaintext_response(first: bytes) -> bytes:
    """Return the response for a client whose first bytes are not TLS; empty if they are."""
    if first[:1] == bytes((_HANDSHAKE,)):
        return b""
    return _PAGE if first.startswith((b"GET ", b"HEAD ")) else _ALERT


def _presented_hosts(tls: ssl.SSLObject) -> str:
    """Return the unverified host names in a rejected certificate, if they can be parsed."""
    if (hosts := unverified_hosts(tls)) is None:
        return ""
    shown = ", ".join(repr(host) for host in hosts[:HOSTS_SHOWN_MAX])
    return f"{shown} and others" if len(hosts) > HOSTS_SHOWN_MAX else shown or "no host at all"
