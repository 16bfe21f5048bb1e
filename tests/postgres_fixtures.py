"""One PostgreSQL server for each process of a test run, and a schema in it for each test."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator

import pytest

from raytx.testing.postgres_server import PostgresServer, find_programs


@pytest.fixture(scope="session")
def postgres_installed() -> None:
    """The README's commands need no server, but CI installs one and must fail if it is missing."""
    if find_programs() is None and not os.environ.get("CI"):
        pytest.skip("PostgreSQL is not installed")


@pytest.fixture(scope="session")
def postgres(postgres_installed: None) -> Iterator[PostgresServer]:
    """A server that no test stops. It does not sync, because no test simulates a power loss."""
    with PostgresServer(fsync="off") as server:
        yield server


@pytest.fixture
def postgres_url(postgres: PostgresServer) -> str:
    """`--data` for a deployment that does not exist yet."""
    return f"{postgres.url}&schema=t{uuid.uuid4().hex[:12]}"
