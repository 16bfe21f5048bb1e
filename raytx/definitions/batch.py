"""What a batch stores, what its steps exchange, and how its outcomes are counted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from pydantic import BaseModel

from raytx.errors import invalid_input
from raytx.limits import ABORTED_KEYS_MAX
from raytx.wire.batches import COMMITTED, LEFT_OUT

# A step handles at least this many children, and enough of them to need no more chunks than this.
# Stored batches rely on both numbers.
CHUNK_MIN: Final = 500
CHUNKS_MAX: Final = 64


class BatchResult(BaseModel):
    """How the children of `Tx.start_all` have ended. Derive the input of its `then` from this.

    Attributes:
        committed: the number of children that have committed.
        aborted: the number of children that have aborted, by code.
        aborted_keys: the keys of the first 1,000 of those, in the order of the inputs.
    """

    committed: int = 0
    aborted: dict[str, int] = {}
    aborted_keys: list[str] = []


class BatchProgress(BatchResult):
    """How far a batch has come; see `Client.batch`.

    Attributes:
        total: the number of children.
        open: how many have not ended, including those that have yet to start.
        parked: how many of those are parked.
    """

    total: int
    open: int
    parked: int


class Batch(BaseModel):
    """The input of a batch's transaction. A child is known by its position in `keys`."""

    flow: str
    keys: list[str]
    inputs: list[bytes]
    # The flow to start at the end, or "", with its key and its input without the counts.
    then: str
    key: str
    then_input: bytes

    @property
    def chunk_size(self) -> int:
        return max(CHUNK_MIN, -(-len(self.keys) // CHUNKS_MAX))

    def chunks(self) -> Iterator[range]:
        """Yield the positions that the batch checks and starts together."""
        positions = range(len(self.keys))
        size = self.chunk_size
        return (positions[first : first + size] for first in positions[::size])

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self.__dict__)

    @classmethod
    def decode(cls, payload: bytes) -> Batch:
        try:
            return cls.model_validate(msgspec.msgpack.decode(payload))
        except ValueError:
            raise invalid_input("this is not the input of a batch") from None

    def counts(self, outcomes: Mapping[int, str]) -> dict[str, Any]:
        """Return the fields of a `BatchResult`."""
        aborted = sorted(position for position, code in outcomes.items() if code != COMMITTED)
        return {
            "committed": len(outcomes) - len(aborted),
            "aborted": dict(sorted(Counter(str(outcomes[one]) for one in aborted).items())),
            "aborted_keys": [self.keys[one] for one in aborted[:ABORTED_KEYS_MAX]],
        }


class ChildPositions(BaseModel):
    """The request of a batch's step: runs of positions, each with its first and its end."""

    runs: list[tuple[int, int]]

    @classmethod
    def at(cls, positions: Sequence[int]) -> ChildPositions:
        runs: list[tuple[int, int]] = []
        for position in positions:
            is_next = runs and runs[-1][1] == position
            first = runs.pop()[0] if is_next else position
            runs.append((first, position + 1))
        return cls(runs=runs)

    def positions(self) -> list[int]:
        return [position for first, end in self.runs for position in range(first, end)]


class Findings(BaseModel):
    """The result of a batch's step: the positions of the children with each outcome."""

    by_code: dict[str, list[int]]

    @classmethod
    def of(cls, outcomes: Iterable[tuple[int, str]]) -> Findings:
        by_code: dict[str, list[int]] = {}
        for position, code in outcomes:
            by_code.setdefault(code, []).append(position)
        return cls(by_code=by_code)

    def outcomes(self) -> Iterator[tuple[int, str]]:
        for code, positions in self.by_code.items():
            if code != LEFT_OUT:
                yield from ((position, code) for position in positions)
