"""Describes faults in the app's code, for raytx and for the app's log."""

import logging
import sysconfig
import traceback
from functools import lru_cache
from pathlib import Path
from typing import Final

LOGGER: Final = logging.getLogger("raytx_web")
WARNINGS_MAX: Final = 20
_NOT_THE_APP: Final = ("<", f"{Path(__file__).parent}/", f"{sysconfig.get_path('stdlib')}/")
_INSTALLED: Final = ("/site-packages/", "/dist-packages/", "/raytx/lending/")


def app_line(stack: traceback.StackSummary) -> str:
    """Return the last line outside of libraries, in parentheses; "" if there is none."""
    for frame in reversed(stack):
        file = frame.filename
        if not (file.startswith(_NOT_THE_APP) or any(part in file for part in _INSTALLED)):
            return f" ({Path(file).name}, line {frame.lineno}, in {frame.name})"
    return ""


class Warnings:
    """The latest warnings about one app, which each answer repeats for raytx."""

    def __init__(self) -> None:
        self.texts: tuple[str, ...] = ()

    def add(self, text: str) -> None:
        warn_once(text)
        if text not in self.texts:
            self.texts = (*self.texts, text)[-WARNINGS_MAX:]


@lru_cache(1_000)
def warn_once(text: str) -> None:
    LOGGER.warning("%s", text)
