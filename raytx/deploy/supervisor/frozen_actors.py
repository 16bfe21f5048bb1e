"""Decides which actors are frozen as a whole, for example by `SIGSTOP` or a debugger.

An actor's own watchdog ends it if its work is stuck, but is frozen along with it. The supervisor
therefore asks each actor for a *pulse*, which a thread of its own answers. Silence counts against
an actor only while its machine evidently works: the supervisor's looks come on time, and the
actor's neighbours answer.
"""

from collections.abc import Hashable, Iterable, Mapping
from typing import Final

from raytx.deploy.record import START_S_MAX
from raytx.telemetry.watchdog import LATE_FACTOR

# The actor's own watchdog gets this much longer, because it can name the stuck code.
MARGIN_S: Final = 1.0
_UNKNOWN_HOST: Final = ""


class FrozenActors[Name: Hashable]:
    """Adds up each actor's silence, from looks that are `every_s` apart."""

    def __init__(self, stuck_after_s: float, every_s: float) -> None:
        self._silent_s_max = stuck_after_s + MARGIN_S
        self._every_s = every_s
        # The host of each actor that has answered. Any other also gets the time of a start.
        self._hosts: dict[Name, str] = {}
        self._silent_s: dict[Name, float] = {}

    def note_started(self, names: Iterable[Name]) -> None:
        """These actors are known to run, even if they freeze before their first pulse."""
        self._hosts |= dict.fromkeys(names, _UNKNOWN_HOST)

    def look(
        self, pulses: Mapping[Name, str | None], passed_s: float, slowdown: float
    ) -> list[Name]:
        """Return the actors that count as frozen now.

        Args:
            pulses: the host of each actor that has answered since the last look, or None for one
                that is silent. An actor that has died is left out.
            passed_s: the time since the last look.
            slowdown: how many tasks compete for each processor.
        """
        answered = {name: host for name, host in pulses.items() if host is not None}
        self._hosts = {name: self._hosts[name] for name in pulses if name in self._hosts} | answered
        is_on_time = passed_s < self._every_s * LATE_FACTOR
        before = self._silent_s
        self._silent_s = {}
        for name in pulses.keys() - answered.keys():
            counts = is_on_time and self._has_witness(name, answered)
            so_far_s = before.get(name, 0 if name in self._hosts else -START_S_MAX)
            self._silent_s[name] = so_far_s + (passed_s / slowdown if counts else 0)
        return [name for name, silent_s in self._silent_s.items() if silent_s >= self._silent_s_max]

    def _has_witness(self, name: Name, answered: Mapping[Name, str]) -> bool:
        """For an actor that is alone on its host, Ray's own checks show that the host works."""
        host = self._hosts.get(name, _UNKNOWN_HOST)
        is_alone = host == _UNKNOWN_HOST or list(self._hosts.values()).count(host) == 1
        return bool(answered) if is_alone else host in answered.values()
