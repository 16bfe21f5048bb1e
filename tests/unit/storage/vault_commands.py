"""Commands and replies of a service whose disk fills up."""

from __future__ import annotations

import msgspec

from raytx.actors.runtime.steps.work import Work
from raytx.definitions.definition import encode_plain
from raytx.wire.messages import Kind, Status
from unit.storage.disk_bench import command

FULL = (Status.NO, "E_DISK_FULL")
ACK = (Status.ACK, "")


def hold(number: int, kind: Kind = Kind.PREPARE, operation: str = "hold", amount: int = 0) -> Work:
    request = (
        b"" if kind in (Kind.COMMIT, Kind.ROLLBACK) else encode_plain({"amount": amount or -1})
    )
    return Work(
        msgspec.structs.replace(command(number, kind), operation=operation, request=request), "peer"
    )
