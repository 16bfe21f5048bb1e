"""Ports for the servers of an own Ray head, which listen seconds after their ports are chosen."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

# How many ports are tried, from the preferred one on
_TRIES = 100


class ReservedPorts:
    """Ports that stay free for this head's servers, until they are released or the process ends."""

    def __init__(self) -> None:
        self._held = ExitStack()

    def reserve_any(self) -> int:
        """Return a free port that the kernel gives to no other server or connection.

        A server with SO_REUSEADDR can still listen there, since the reserving socket does not.
        """
        holder = self._held.enter_context(_reusing_socket())
        holder.bind(("", 0))
        return int(holder.getsockname()[1])

    def reserve_from(self, preferred: int) -> int:
        """Return the first free port from this one on that no other head has reserved, or 0."""
        for port in range(preferred, preferred + _TRIES):
            with ExitStack() as attempt, _reusing_socket() as probe, suppress(OSError):
                # Two heads could both bind the port, but not this abstract name, see unix(7)
                attempt.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0raytx-port-{port}")
                probe.bind(("127.0.0.1", port))
                self._held.push(attempt.pop_all())
                return port
        return 0

    def release(self) -> None:
        """Give all ports back."""
        self._held.close()


def _reusing_socket() -> socket.socket:
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return made
