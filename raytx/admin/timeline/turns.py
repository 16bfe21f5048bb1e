"""Reads who has the turns that a transaction has asked for, and who waits for them."""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final

import msgspec

from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.actors.runtime.turns.turns_runner import KeyQueues
from raytx.application.participant import LedgerReader
from raytx.values.redaction import redact
from raytx.wire.step_names import JOIN, TURNS

KEYS_SHOWN_MAX: Final = 10
WAITERS_SHOWN_MAX: Final = 20


class TurnView(msgspec.Struct, frozen=True):
    """A key that several transactions want. `behind` has the first ones after this transaction."""

    key: str
    holder: str
    behind: list[str]
    has_more: bool


def contended_turns(ledgers: Mapping[str, LedgerReader], transaction: str) -> list[TurnView]:
    """Read the queues themselves, because the log learns of a new holder only now and then."""
    reader = ledgers.get(TURNS)
    if not isinstance(reader, StoreReader):
        return []
    return list(islice(_contended(reader, transaction), KEYS_SHOWN_MAX))


def _contended(reader: StoreReader, transaction: str) -> Iterator[TurnView]:
    places = [row for row in reader.rows(transaction) if row.operation == JOIN]
    queues = KeyQueues(reader.state())
    for key in (key for row in places if row.state == "PREPARED" for key in row.request["keys"]):
        holder = queues.holder_of(key)
        behind = list(islice(queues.behind(transaction, key), WAITERS_SHOWN_MAX + 1))
        if behind or holder != transaction:
            has_more = len(behind) > WAITERS_SHOWN_MAX
            yield TurnView(redact(key), holder, behind[:WAITERS_SHOWN_MAX], has_more)
