"""The address of an actor's sockets."""

import msgspec


class ActorAddress(msgspec.Struct, frozen=True):
    """Where a process that has found an actor through Ray can connect to it.

    Processes on the same host use the abstract Unix socket at `path` ("" if there is none), and
    others use TCP. `token` is sent in the `Handshake`.
    """

    incarnation: str
    token: bytes
    path: str = ""
    host: str = ""
    port: int = 0
