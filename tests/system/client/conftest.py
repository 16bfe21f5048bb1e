"""A deployment of the club in this process."""

import pytest

from raytx import connect


@pytest.fixture
def host(tmp_path):
    """The client that runs the deployment on `tmp_path`."""
    with connect(tmp_path, app="system.client.club:app", in_process=True) as client:
        yield client
