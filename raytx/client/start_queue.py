"""What the starts of one connection share, so that a large number of them stays cheap."""

import asyncio
from collections import defaultdict
from contextlib import closing
from functools import partial

from raytx.client.follow import Room
from raytx.deploy.gateway_client import WaitReason
from raytx.errors import RaytxError, unreachable_error
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Place
from raytx.storage.sqlite.forks import FORK_GATE
from raytx.storage.tables import StoreError

IN_FLIGHT_MAX = 256


class StartQueue:
    """Used only on the connection's event loop.

    Attributes:
        in_flight_max: how many starts of one flow are sent at a time. The others cause no traffic,
            and leave the rest of the connection's `waiting_max` requests to other work.
        rooms: enforces that limit, by flow.
    """

    def __init__(self, waiting_max: int) -> None:
        self.in_flight_max = max(1, min(waiting_max // 4, IN_FLIGHT_MAX))
        self.rooms: defaultdict[str, Room] = defaultdict(partial(Room, self.in_flight_max))
        self._reading = asyncio.Lock()
        self._wait_reason = WaitReason()
        self._asked: set[str] = set()
        # The answers of the read that will cover `_asked`.
        self._answers: dict[str, bool] = {}

    async def has_no_caller(self, place: Place, transaction: str) -> bool:
        """Look a transaction up in the log. One read answers all who have asked meanwhile."""
        asked = self._asked
        answers = self._answers
        asked.add(transaction)
        async with self._reading:
            if asked is self._asked:
                self._asked = set()
                self._answers = {}
            if transaction not in answers:
                answers |= await self._read(place, asked)
        return answers[transaction]

    async def _read(self, place: Place, transactions: set[str]) -> dict[str, bool]:
        try:
            found = await asyncio.to_thread(_without_callers, place, transactions)
        except RaytxError as error:
            self._wait_reason.note(error.message)
            raise
        self._wait_reason.clear()
        return found


def _without_callers(place: Place, transactions: set[str]) -> dict[str, bool]:
    try:
        with FORK_GATE, closing(LogReader(place.read_log())) as log:
            found = [stored.begun for stored in log.load([], list(transactions))]
    except (StoreError, RaytxError) as error:
        raise unreachable_error(f"the transaction log cannot be read: {error}") from error
    known = {begun.transaction: begun.has_no_caller for begun in found}
    return dict.fromkeys(transactions, False) | known
