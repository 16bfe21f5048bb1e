"""The check of the Host header, which protects a local server against DNS rebinding."""

import ipaddress
from urllib.parse import urlsplit

from raytx.deploy.loopback import is_loopback

WRONG_HOST = 421


def is_own_host(header: str, names: frozenset[str], *, any_address: bool) -> bool:
    """Return whether a Host header contains one of the server's names or addresses.

    A request that a web site sends by DNS rebinding carries the site's own host name, and is
    refused. Starlette's TrustedHostMiddleware is not used, because it only compares against a list
    of names. A server behind a forwarded port has to accept every IP address.

    Args:
        any_address: accept every IP address, and not only loopback addresses.
    """
    try:
        name = urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return False
    if name.rstrip(".").lower() in names:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return any_address or is_loopback(name)
