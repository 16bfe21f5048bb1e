"""The erasures that wait for late rollbacks, which the log keeps in one meta value."""

from collections.abc import Collection, Container, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.wire.erasure import ForgetRequest

POSTPONED: Final = "postponed_erasures"


class PostponedErasures:
    """The operators' requests, each reduced to its transactions that are not erased yet."""

    def __init__(self, requests: Sequence[ForgetRequest]) -> None:
        self._requests = [request for request in requests if request.transactions]
        self.transactions = {txn for request in requests for txn in request.transactions}

    @classmethod
    def decode(cls, stored: bytes | None) -> PostponedErasures:
        return cls(msgspec.msgpack.decode(stored, type=list[ForgetRequest]) if stored else [])

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self._requests)

    def ready(self, free: Container[str]) -> ForgetRequest | None:
        """Return a request for some of the transactions that no late rollback needs any more.

        Writes wait for a compaction, so only the last part of a request has one.
        """
        for request in self._requests:
            if ready := [txn for txn in request.transactions if txn in free]:
                is_last = ready == request.transactions
                return replace(request, transactions=ready, compacts=request.compacts and is_last)
        return None

    def after(self, request: ForgetRequest, waiting: Collection[str]) -> PostponedErasures:
        """Return the list after a request, of whose transactions only `waiting` must wait.

        An operator may leave the compaction to the last of several requests. So a request that
        compacts passes that on to the earlier ones.
        """
        settled = set(request.transactions).difference(waiting)
        earlier = [
            replace(
                other,
                transactions=[txn for txn in other.transactions if txn not in settled],
                compacts=other.compacts or (request.compacts and other.at_ms <= request.at_ms),
            )
            for other in self._requests
        ]
        added = [txn for txn in waiting if txn not in self.transactions]
        return PostponedErasures([*earlier, replace(request, transactions=added)])
