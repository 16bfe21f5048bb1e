"""Recognizes addresses that only this machine can reach."""

import ipaddress


def is_loopback(host: str) -> bool:
    """Return whether a host, given without a port, is a loopback address.

    The only host name that counts as loopback is `localhost`.
    """
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"
