"""Opens a link with the app's own settings, which usually limit no wait."""

import os

from .drivers.driver_errors import ReadOnlySessionError
from .link import Link
from .silence.routes import POSTGRES_LOGIN, PostgresRoute
from .silence.sockets import detect_lost_host
from .silence.watcher import Watch


def open_app_link(route: PostgresRoute) -> Link:
    """Open a watched connection that can write."""
    link = route.connect()
    try:
        detect_lost_host(link.fileno())
        watch = Watch(link.fileno(), link.pid, link.activity, route)
        ((is_read_only, *login),) = link.rows(
            f"SELECT current_setting('transaction_read_only'), {POSTGRES_LOGIN}"
        )
        watch.identify(login)
        link.note_session(is_pooled=watch.is_pooled)
    except BaseException:
        link.close()
        raise
    # After a failover, a connection to a standby would otherwise be kept for good.
    if is_read_only == "on":
        link.close()
        raise ReadOnlySessionError("the session is read-only")
    return link


def connect_limit(driver: str, limit_s: int) -> dict[str, int]:
    """Return a driver's default arguments, with which it gives up a host that hangs."""
    if driver == "asyncpg":
        return {"timeout": limit_s}
    return {} if "PGCONNECT_TIMEOUT" in os.environ else {"connect_timeout": limit_s}
