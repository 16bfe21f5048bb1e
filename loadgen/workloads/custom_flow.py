"""A user's own flow as a workload: the app's `opening`, then the flow's `example` inputs."""

import fcntl
import os
import zlib
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from pydantic import BaseModel

from raytx.application.app import App
from raytx.definitions.definition import Definition, encode_plain, named
from raytx.errors import DefiniteError, ErrorCode
from raytx.loadgen.workloads.workload import Answer, Feed, Source, Work
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.place import NEXT_SAMPLE


def take_samples(data: Path, number: int) -> int:
    """Reserve `number` examples for this run alone; return the index of the first example.

    The reservation is kept in a counter file. The log cannot tell which examples were placed,
    because it has no record of refused orders.
    """
    path = place_at(data).path / NEXT_SAMPLE
    try:
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+") as file:
            # Runs may begin at the same time.
            fcntl.flock(file, fcntl.LOCK_EX)
            text = file.read()
            first = int(text) if text else _last_record(data)
            file.seek(0)
            # No truncation is needed: the number only grows, so the new text is never shorter.
            file.write(f"{first + number}\n")
    except (OSError, ValueError) as error:
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"{path} cannot be updated to record which examples were placed: {error}",
        ) from None
    return first


def _last_record(data: Path) -> int:
    """Return an upper bound on the examples that earlier runs placed without a counter file."""
    with closing(LogReader(place_at(data).read_log())) as reader:
        return reader.last_record


class Samples(Source):
    """A flow's examples, starting at number `first` and advancing by `step`.

    Several processes can share the examples by taking turns.

    Raises:
        DefiniteError: E_SAGA_DEFINITION when the flow has no valid example or the app's opening is
            invalid. The feed raises the same error if a later example fails.
    """

    def __init__(
        self, app: App, flow: Definition, *, orders: int, run: str, first: int = 0, step: int = 1
    ) -> None:
        self.orders = orders
        self.run = run
        self.orders_are = frozenset({flow.name})
        self._flow = flow
        self._first = first
        self._step = step
        self._opening = app.opening_inputs()
        flow.sample(first)

    def opening(self) -> Feed:
        return AppOpeningFeed(self._opening)

    def work(self, number: int) -> Work:
        assert self._flow.example is not None
        sample = self._first + number * self._step
        try:
            data = self._flow.example(sample)
        except Exception as error:
            message = (
                f"{named(self._flow)}: its example {sample} raised {type(error).__name__}: {error}"
            )
            raise DefiniteError(ErrorCode.SAGA_DEFINITION, message) from error
        return Work(number, self._flow.name, f"{self.run}-{number}", data)


class AppOpeningFeed(Feed):
    """Supplies the transactions of an app's `opening` in sequence.

    `settle` raises an error if one of the transactions does not commit.

    The transactions have the same keys in every run, so they take effect once per data directory.
    """

    def __init__(self, opening: Sequence[tuple[Definition, BaseModel]]) -> None:
        self._entries = [
            Work(number, flow.name, f"opening-{number}-{zlib.crc32(encode_plain(data)):08x}", data)
            for number, (flow, data) in enumerate(opening)
        ]
        super().__init__(self._entries.__getitem__, [0] if opening else [])

    def settle(self, number: int, answer: Answer, code: str) -> None:
        if answer is not Answer.COMMITTED:
            raise DefiniteError(
                code or ErrorCode.UNREACHABLE,
                f"the app's opening transaction {number} ({self._entries[number].flow}) "
                "did not commit",
            )
        if number + 1 < len(self._entries):
            self.ready.append(number + 1)
