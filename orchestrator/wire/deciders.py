"""What the log remembers about the services with `commits_last`, so that a new shard asks them."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from raytx.orchestrator.wire.ids import epoch_of
from raytx.orchestrator.wire.records import StoredTransaction

# The meta value of the log with a list of `Decider`s. It exists only in formats 26 and 27.
DECIDERS: Final = "deciders"


class Decider(NamedTuple):
    """A service that has decided a flow. No shard with an epoch above `epoch` has used it so."""

    flow: str
    service: str
    epoch: int


_STORED: Final = msgspec.msgpack.Decoder(list[Decider])


def decode_deciders(stored: Any) -> list[Decider]:
    return _STORED.decode(stored) if stored else []


def with_pairs(
    known: Iterable[Decider], pairs: Iterable[tuple[str, str]], epoch: int
) -> list[Decider]:
    """Add the flows and deciders of a shard that takes partitions under at most this epoch."""
    epochs: dict[tuple[str, str], int] = {(one.flow, one.service): one.epoch for one in known}
    for pair in pairs:
        epochs[pair] = max(epochs.get(pair, 0), epoch)
    return [Decider(*pair, highest) for pair, highest in sorted(epochs.items())]


def deciders_of(stored: StoredTransaction, known: Iterable[Decider]) -> list[str]:
    """Name the services whose databases may have a decision that the log lacks."""
    if stored.decided is not None or stored.sleeper is not None:
        return []
    begun = stored.begun
    return [
        one.service
        for one in known
        if one.flow == begun.saga and epoch_of(begun.transaction) <= one.epoch
    ]
