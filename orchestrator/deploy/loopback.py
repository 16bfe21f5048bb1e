"""Which addresses only this machine reaches."""

from __future__ import annotations

import ipaddress


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches a host; no name but `localhost` is looked up or trusted.

    Args:
        host: an address, with or without brackets, or a name; without its port.
    """
    try:
        # Before Python 3.13, `is_loopback` is false for an IPv4-mapped address
        address = ipaddress.ip_address(host.strip("[]"))
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback
    except ValueError:
        return host.lower() == "localhost"
