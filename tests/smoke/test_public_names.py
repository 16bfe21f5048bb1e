"""Every name that the manual of 0.12.0 shows remains, with its arguments, fields and methods."""

from __future__ import annotations

import json
from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest

from release.folders import PINNED
from release.public_names import MODULES, broken, broken_names, describe, stored
from release.upgrade_steps import upgraded_names


def test_every_released_name_exists() -> None:
    then = json.loads(stored(PINNED).read_text(encoding="utf-8"))
    assert {path.split(":")[0] for path in then} == set(MODULES)
    # The quick tier has no Django; see release/test_django_names.py.
    names = {path: one for path, one in then.items() if not path.startswith("raytx.django_orm:")}
    assert broken_names(upgraded_names(names)) == []


@pytest.mark.parametrize("path", ["raytx:Sage", "raytx.sagas:Saga"])
def test_a_removed_name_is_detected(path: str) -> None:
    assert broken_names({path: {}}) == [f"{path} is gone"]


async def _coroutine(flow, data=None, *, key=""): ...


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (lambda flow, data=None, more=0, *, key="", other=0: 0, []),
        (lambda flow=None, data=None, key="": 0, []),
        (lambda flow, data=None: 0, ["f: key is gone"]),
        (lambda flow, /, data=None, *, key="": 0, ["f: flow is gone"]),
        (lambda flow, data, *, key="": 0, ["f: data is required now"]),
        (lambda flow, data=None, *, key="", more: 0, ["f: more is required now"]),
        (lambda flow, more=0, data=None, *, key="": 0, ["f: data has lost its position"]),
        (lambda flow, *, data=None, key="": 0, ["f: data has lost its position"]),
        (_coroutine, ["f: its async has changed"]),
    ],
)
def test_a_changed_signature_is_detected(now: Any, expected: list[str]) -> None:
    assert broken(describe(lambda flow, data=None, *, key="": 0), describe(now), "f") == expected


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
