"""Read the actors' statuses during a load, because a killed actor takes its status with it."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from raytx.deploy.connection.attachment import Deployment
from raytx.errors import RaytxError
from raytx.wire.statuses import ActorStatus, read_statuses

SAMPLE_S: Final = 0.5


@contextmanager
def sampling_statuses(
    deployment: Deployment, *readers: Callable[[Sequence[ActorStatus]], None]
) -> Iterator[None]:
    over = threading.Event()

    def sample() -> None:
        while not over.wait(SAMPLE_S):
            with suppress(RaytxError):
                statuses = read_statuses(deployment.statuses(SAMPLE_S))
                for read in readers:
                    read(statuses)

    thread = threading.Thread(target=sample, name="raytx-statuses", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
