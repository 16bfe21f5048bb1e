"""The base of the rules that the simulator and the load checker report by their letters."""

from enum import StrEnum
from typing import Self


class LetteredRule(StrEnum):
    """A rule whose value is its letter. Released reports fix each checker's own letters."""

    meaning: str

    def __new__(cls, letter: str, meaning: str = "") -> Self:
        rule = str.__new__(cls, letter)
        rule._value_ = letter
        rule.meaning = meaning
        return rule
