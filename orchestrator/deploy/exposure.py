"""Warns of others that can reach the Ray cluster of a deployment."""

from __future__ import annotations

from ray._raylet import AuthenticationMode, get_authentication_mode  # type: ignore[attr-defined]

from raytx.orchestrator.deploy.loopback import is_loopback


def exposure_warnings(address: str) -> list[str]:
    """Return warnings about the cluster that this process is connected to.

    Args:
        address: host:port of its GCS.

    Returns:
        Texts for a person, with the remedy; empty where no problem is known.
    """
    return warnings_of(address, with_token=get_authentication_mode() == AuthenticationMode.TOKEN)


def warnings_of(address: str, *, with_token: bool) -> list[str]:
    """Return the same for a connection that was made with or without a token."""
    if with_token or is_loopback(address.rpartition(":")[0]):
        return []
    text = (
        f"Ray's authentication is off, and {address} is not on loopback: everybody who can reach "
        "that port can run code as this user. Start the cluster with RAY_AUTH_MODE=token, or "
        "close its ports to others"
    )
    return [text]
