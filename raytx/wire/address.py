"""The address of an actor's sockets."""

import msgspec


class ActorAddress(msgspec.Struct, frozen=True):
    """The address at which an actor accepts socket connections, as handed out through Ray.

    Processes on the same host use the abstract Unix socket at `path` ("" if there is none), and
    others use TCP. `token` is sent in the `Handshake`.
    """

    incarnation: str
    token: bytes
    path: str = ""
    host: str = ""
    port: int = 0
    # The SHA-256 of the server's certificate, if the port requires TLS.
    fingerprint: bytes = b""
