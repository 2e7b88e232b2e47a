"""TLS with the interface of a channel.

It uses memory BIOs so that its sends are immediate too; handing them to another task halves the
rate of small requests.
"""

import ssl

from tremula.net.channel import RECEIVE_BYTES, TcpChannel, TlsFailure
from tremula.net.identity import host_in_certificate
from tremula.net.tls_errors import explain_error, plaintext_response


class TlsChannel[Tcp: TcpChannel]:
    """TLS over a `TcpChannel`. Complete the handshake before anything else."""

    __slots__ = ("_first_bytes", "_incoming", "_outgoing", "_tls", "tcp")

    def __init__(
        self, raw: Tcp, context: ssl.SSLContext, server_side: bool, server_name: str | None
    ) -> None:
        self.tcp = raw
        self._first_bytes = b""  # enough to recognize a plaintext client
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        host = None if server_name is None else host_in_certificate(server_name)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side, host)

    @property
    def closed(self) -> bool:
        return self.tcp.closed

    @property
    def close_reason(self) -> str | None:
        return self.tcp.close_reason

    @property
    def buffered_bytes(self) -> int:
        return self.tcp.buffered_bytes

    def undelivered_bytes(self) -> int:
        """Return how many encrypted bytes are known not to have reached the peer yet."""
        return self.tcp.undelivered_bytes()

    def continue_handshake(self, received: bytes) -> bool:
        """Process bytes from `tcp`, and return whether the handshake is done. Raises OSError."""
        if self.tcp.closed:
            raise ConnectionError(f"TLS handshake: {self.tcp.close_reason}")
        self._first_bytes = self._first_bytes or received[:16]
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return False
        except ssl.SSLError as error:
            self._flush()  # The alert tells the other side what was wrong.
            if self._tls.server_side:
                self.tcp.send_nowait(plaintext_response(self._first_bytes))
            reason = explain_error(error, self._tls)
            self.tcp.close(TlsFailure(f"TLS handshake: {reason}"))
            raise ssl.SSLError(error.errno, f"TLS: {reason}") from error
        self._flush()
        return True

    def receive_nowait(self) -> bytes:
        """Return the decrypted bytes that have arrived, which may be none."""
        if data := self.tcp.receive_nowait():
            self._incoming.write(data)
        return b"" if self.tcp.closed else self._read_available()

    def send_nowait(self, data: bytes) -> None:
        if self.tcp.closed or not data:
            return
        try:
            done = self._tls.write(data)
            while done < len(data):
                done += self._tls.write(memoryview(data)[done:])
        except ssl.SSLError as error:
            self.tcp.close(TlsFailure(f"TLS: {error}"))
            return
        self._flush()

    def close(self, reason: str = "closed") -> None:
        """Send close_notify if the socket accepts it, and close immediately."""
        if self.tcp.closed:
            return
        try:
            self._tls.unwrap()
        except ssl.SSLError, ValueError:
            pass  # We do not wait for the peer's close_notify.
        self._flush()
        self.tcp.close(reason)

    def _read_available(self) -> bytes:
        """Return all decrypted data. One TCP chunk usually holds several records."""
        parts = []
        try:
            while part := self._tls.read(RECEIVE_BYTES):
                parts.append(part)
            self.tcp.close("closed by the peer")  # b"" means close_notify.
        except ssl.SSLWantReadError:
            if self._outgoing.pending:
                self._flush()  # A key update requires a response.
        except ssl.SSLZeroReturnError:
            self.tcp.close("closed by the peer")
        except ssl.SSLError as error:
            self.close(TlsFailure(f"TLS: {explain_error(error, self._tls)}"))
            return b""
        return b"".join(parts)

    def _flush(self) -> None:
        if self._outgoing.pending:
            self.tcp.send_nowait(self._outgoing.read())
