from collections.abc import Iterator

import pytest

from system.deploy.in_process import inn


@pytest.fixture(autouse=True)
def no_hooks_left() -> Iterator[None]:
    yield
    inn.hooks.clear()
