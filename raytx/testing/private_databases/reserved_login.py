"""The address of a test process's private databases, which is known before any server runs.

An app usually creates its engine when it is imported, so every server of the process must have the
same address.
"""

import socket
import sys
from functools import cache

from raytx.project.settings import Project
from raytx.testing.private_databases.guarded_server import LOOPBACK, LoopbackLogin


@cache
def reserved_login() -> LoopbackLogin:
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((LOOPBACK, 0))
        login = LoopbackLogin.new(reservation.getsockname()[1])
        # Linux lets the server listen on a port that stays bound, but assigns it to nobody else.
        if sys.platform == "linux":
            reservation.detach()
    return login


def named_urls(project: Project) -> dict[str, str]:
    return {
        variable: reserved_login().url_for(variable, project.database_driver)
        for variable in project.database_variables
    }
