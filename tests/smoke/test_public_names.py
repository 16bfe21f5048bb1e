"""Every public name of an earlier release remains, with its arguments, fields and methods."""

from __future__ import annotations

import json
from dataclasses import dataclass
from enum import Enum
from importlib import import_module
from typing import Any

import pytest

from release.public_names import DOCUMENTED, broken, describe, stored


def broken_names(then: dict[str, Any]) -> list[str]:
    found = []
    for path, before in then.items():
        module, name = path.split(":")
        try:
            found += broken(before, describe(getattr(import_module(module), name)), path)
        except (ImportError, AttributeError):
            found.append(f"{path} is gone")
    return found


@pytest.mark.parametrize("release", DOCUMENTED)
def test_every_released_name_exists(release: str) -> None:
    then = json.loads(stored(release).read_text(encoding="utf-8"))
    assert {path.split(":")[0] for path in then} >= set(DOCUMENTED[release])
    assert broken_names(then) == []


@pytest.mark.parametrize("path", ["raytx:Sage", "raytx.sagas:Saga"])
def test_a_removed_name_is_detected(path: str) -> None:
    assert broken_names({path: {}}) == [f"{path} is gone"]


async def _coroutine(saga, data=None, *, key=""): ...


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (lambda saga, data=None, more=0, *, key="", other=0: 0, []),
        (lambda saga=None, data=None, key="": 0, []),
        (lambda saga, data=None: 0, ["f: key is gone"]),
        (lambda saga, /, data=None, *, key="": 0, ["f: saga is gone"]),
        (lambda saga, data, *, key="": 0, ["f: data is required now"]),
        (lambda saga, data=None, *, key="", more: 0, ["f: more is required now"]),
        (lambda saga, more=0, data=None, *, key="": 0, ["f: data has lost its position"]),
        (lambda saga, *, data=None, key="": 0, ["f: data has lost its position"]),
        (_coroutine, ["f: its async has changed"]),
    ],
)
def test_a_changed_signature_is_detected(now: Any, expected: list[str]) -> None:
    assert broken(describe(lambda saga, data=None, *, key="": 0), describe(now), "f") == expected


def test_a_changed_class_is_detected() -> None:
    @dataclass
    class BeforeError(KeyError):
        code: str = ""

        def retry(self, who): ...

    class AfterError(LookupError):
        def __init__(self, code=""):
            self.reason = code

        def retry(self): ...

    assert broken(describe(BeforeError), describe(AfterError), "E") == [
        "E is no KeyError",
        "E.code is gone",
        "E.retry: who is gone",
    ]
    before = Enum("Kind", {"OPEN": "open", "DONE": "done"})
    after = Enum("Kind", {"OPEN": "OPEN"})
    assert broken(describe(before), describe(after), "Kind") == [
        "Kind.DONE is gone",
        "Kind.OPEN: its value has changed",
    ]
