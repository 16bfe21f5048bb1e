"""The checks that `raytx doctor` runs on this machine, a PostgreSQL server and a Ray cluster."""

from enum import StrEnum
from typing import NamedTuple


class Health(StrEnum):
    OK = "ok"
    WARN = "warn"
    BAD = "bad"


class Diagnosis(NamedTuple):
    """The result of one check; `do` is the remedy, and is empty if all is well."""

    check: str
    health: Health
    found: str
    do: str = ""


def graded(check: str, health: Health, found: str, do: str) -> Diagnosis:
    return Diagnosis(check, health, found, "" if health is Health.OK else do)
