"""The guide's service with a provider outside: it keeps the contract, and the scenario holds."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raytx.testing import check_app, given

GUIDE = (Path(__file__).resolve().parents[3] / "docs/tutorial/first-saga.md").read_text()


@pytest.fixture(scope="module")
def names() -> dict:
    text = re.search(r"```python\n# cards\.py\n(.*?)```", GUIDE, re.DOTALL)[1]
    found = {"__name__": "cards"}
    exec(text, found)
    return found


def test_it_keeps_the_contract(names: dict) -> None:
    (report,) = check_app(names["app"], cases=20)
    assert report.ok, report


def test_the_scenario_of_the_guide(names: dict) -> None:
    text = re.search(r"```python\n(given\(app\)\.submitted\(\"charge\".*?)```", GUIDE, re.DOTALL)[1]
    exec(text, names | {"given": given, "CHARGE": {"card": "tok_1", "amount_minor": 5}})
