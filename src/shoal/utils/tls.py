"""TLS 1.3 between two processes that share a key. It transforms bytes; the caller moves them."""

from __future__ import annotations

import ssl
from collections.abc import Buffer
from contextlib import suppress


class Tls:
    """One end of a connection that only holders of `key` can open, read or write to.

    The handshake adds an ephemeral key exchange, so `key` does not decrypt a recording.

    Raises:
        ssl.SSLError: from any method, if the other end lacks the key, or if its bytes were changed on the way.
    """

    def __init__(self, key: bytes, *, is_server: bool) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        if is_server:
            context.set_psk_server_callback(lambda identity: key)
            context.num_tickets = 0
        else:
            # A server without the key may offer a certificate instead. Verification stays on, and trusts nobody.
            context.set_psk_client_callback(lambda hint: ("shoal", key))
            context.check_hostname = False
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)

    def handshake(self) -> tuple[bytes, bool]:
        """Advance the handshake. Returns what to send, and whether it is then complete."""
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return self._outgoing.read(), False
        return self._outgoing.read(), True

    def encrypt(self, plaintext: Buffer) -> bytes:
        """What to send for `plaintext`. All results must be sent, in the order of the calls."""
        self._session.write(plaintext)
        return self._outgoing.read()

    def feed(self, received: Buffer) -> None:
        """Take bytes from the other end."""
        self._incoming.write(received)

    def decrypt(self, into: memoryview) -> int:
        """Fill a prefix of `into` from what was fed, and return its length; 0 if more must be fed first."""
        filled = 0
        with suppress(ssl.SSLWantReadError):
            while filled < len(into):
                count = self._session.read(len(into) - filled, into[filled:])  # pyright: ignore[reportArgumentType]
                if not count:
                    raise ssl.SSLZeroReturnError("the other end closed the session")
                filled += count  # pyright: ignore[reportOperatorIssue] (with a buffer, the result is a count)
        return filled
