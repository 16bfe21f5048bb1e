"""The time that a part of `raytx test` may take. Outside that command, there is no limit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from math import inf
from time import monotonic


class OutOfTime(BaseException):
    """Abandons a random schedule, which then counts neither as passed nor as failed."""


@dataclass(frozen=True, slots=True)
class Budget:
    """A deadline, and the command that follows the work.

    Attributes:
        until_s: the deadline on the monotonic clock, which all processes of a machine share.
        report: gets a line of progress, or "" if there is no news. It raises after a Ctrl-C.
        omit: gets the name of a flow or service, and the work for which there was no time.
        announce: gets each finding as soon as it is known, possibly more than once.
    """

    until_s: float = inf
    report: Callable[[str], None] = lambda _line: None
    omit: Callable[[str, str], None] = lambda _name, _work: None
    announce: Callable[[str], None] = lambda _text: None


_current = ContextVar("budget", default=Budget())  # noqa: B039 - it is immutable


def deadline_s() -> float:
    return _current.get().until_s


def left_s() -> float:
    return max(deadline_s() - monotonic(), 0)


def checkpoint(progress: str = "") -> None:
    """Call this before using a run's result, which a Ctrl-C may have turned into a finding."""
    _current.get().report(progress)


def announce(finding: str) -> None:
    _current.get().announce(finding)


def has_time_for(name: str, work: str) -> bool:
    """Whether to do optional work for a flow or service. If not, the report lists that work."""
    checkpoint()
    if left_s():
        return True
    _current.get().omit(name, work)
    return False


@contextmanager
def within(budget: Budget) -> Iterator[None]:
    token = _current.set(budget)
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def reporting_to(follower: Callable[[str], None]) -> Iterator[None]:
    """Give the block's progress to this function instead of the command."""
    budget = _current.get()

    def report(progress: str) -> None:
        budget.report("")
        follower(progress)

    with within(replace(budget, report=report)):
        yield


@contextmanager
def labelled(label: str) -> Iterator[None]:
    """Begin each line of the block's progress with a label."""
    budget = _current.get()

    def report(progress: str) -> None:
        budget.report(progress and f"{label}: {progress}")

    with within(replace(budget, report=report)):
        yield


@contextmanager
def limited(seconds: float) -> Iterator[None]:
    """Give the block this much time. Whatever it leaves goes to the work after it."""
    with within(replace(_current.get(), until_s=monotonic() + seconds)):
        yield
