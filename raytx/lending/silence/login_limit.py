"""Limits how long a login may take, so that a host that hangs is given up, but a slow one is not.

Some servers need many seconds for every login, for example to look up the client's name. A fixed
limit would either shut those out, or delay the recovery from every failover.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

LOGIN_S_MIN: Final = 5
# By default, PostgreSQL and PgBouncer themselves give up a login after this time.
LOGIN_S_MAX: Final = 60
_MARGIN: Final = 3


class LoginLimit:
    """The limit for one server. It shrinks with quick logins, and grows with each that times out.

    Threads may share it without a lock, because a lost update only postpones an adjustment.
    """

    def __init__(self) -> None:
        self._limit_s = LOGIN_S_MAX

    @contextmanager
    def attempt(self) -> Iterator[int]:
        """Yield the seconds that the login in the block may take."""
        limit_s = self._limit_s
        began_s = time.monotonic()
        try:
            yield limit_s
        except Exception:
            waited_s = min(int(time.monotonic() - began_s), limit_s)
            longer_s = min(waited_s + LOGIN_S_MIN, LOGIN_S_MAX)
            self._limit_s = max(self._limit_s, longer_s)
            raise
        needed_s = int(_MARGIN * (time.monotonic() - began_s))
        # A success never raises the limit, because it may have followed another host's timeout.
        self._limit_s = min(max(needed_s, LOGIN_S_MIN), limit_s)
