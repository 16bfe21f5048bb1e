from __future__ import annotations

import pytest

from raytx.deploy.loopback import is_loopback


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.9.9.9", "::1", "[::1]", "[::ffff:127.0.0.1]", "localhost"]
)
def test_loopback_addresses_are_recognized(host):
    assert is_loopback(host)


@pytest.mark.parametrize(
    "host",
    [
        "0.0.0.0",
        "::",
        "",
        "192.0.2.7",
        "::ffff:192.0.2.7",
        "localhost.example",
        "127.0.0.1.example",
    ],
)
def test_other_addresses_are_not_loopback(host):
    assert not is_loopback(host)
