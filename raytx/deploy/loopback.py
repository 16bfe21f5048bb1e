"""Recognizes addresses that only this machine can reach."""

import ipaddress


def is_loopback(host: str) -> bool:
    """Return whether a host, given without a port, is a loopback address.

    The only host name that counts as loopback is `localhost`.
    """
    try:
        # Before Python 3.13, `is_loopback` is false for an IPv4-mapped address.
        address = ipaddress.ip_address(host.strip("[]"))
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback
    except ValueError:
        return host.lower() == "localhost"
