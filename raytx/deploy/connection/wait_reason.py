"""Why a client's requests cannot reach the deployment, for its log and for its errors."""

import logging
import time
from typing import Final

from raytx.orchestrator.telemetry.event_log import tell_program

# An ordinary takeover is quicker than this.
QUIET_S: Final = 2.0


class WaitReason:
    """Logs each reason of an outage once.

    An outage that ends within `quiet_s` is not logged, nor is a reason that lasts half as long.

    Attributes:
        text: the latest reason, or "" while nothing is known to be in the way.
    """

    def __init__(self, quiet_s: float = QUIET_S) -> None:
        self._quiet_s = quiet_s
        self.text = ""
        self._since_s = 0.0
        self._text_since_s = 0.0
        self._logged: set[str] = set()

    def note(self, text: str) -> None:
        now_s = time.monotonic()
        if not self.text:
            self._since_s = now_s
        if text != self.text:
            self.text = text
            self._text_since_s = now_s
        is_lasting = min(now_s - self._since_s, 2 * (now_s - self._text_since_s)) > self._quiet_s
        if is_lasting and text not in self._logged:
            self._logged.add(text)
            tell_program(logging.WARNING, "requests wait, because %s", text)

    def clear(self) -> None:
        if self._logged:
            waited_s = time.monotonic() - self._since_s
            tell_program(logging.WARNING, "the client is connected again, after %.0f s", waited_s)
        self.text = ""
        self._logged.clear()
