"""The tests of `cluster.py` that need processes, sockets or real time."""

from __future__ import annotations

import pytest

from raytx.deploy.supervisor.launcher import check_own_address
from raytx.errors import DefiniteError


def test_a_supervisor_is_refused_if_it_cannot_listen_on_the_node_address() -> None:
    check_own_address("127.0.0.1")
    # This address is reserved for documentation, so no machine has it. Binding sends no packets.
    with pytest.raises(DefiniteError, match=r"--address: .* 192\.0\.2\.7"):
        check_own_address("192.0.2.7")
