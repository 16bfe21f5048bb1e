from contextlib import ExitStack, closing

import pytest
from loguru import logger

from conformance.engines import MemoryEngine, PostgresEngine, SqliteEngine


@pytest.fixture
def engine(request):
    """A factory that creates an engine by name."""

    def make(name: str):
        if name == "postgres":
            return PostgresEngine(request.getfixturevalue("postgres").url)
        return stack.enter_context(closing(SqliteEngine() if name == "sqlite" else MemoryEngine()))

    with ExitStack() as stack:
        # The shelf's handlers fail on purpose
        logger.disable("raytx.telemetry.event_log")
        stack.callback(logger.enable, "raytx.telemetry.event_log")
        yield make
