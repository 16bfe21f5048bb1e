"""An app in memory has the same digest only if its code is known to be the same."""

import os
import runpy

import pytest

from raytx.deploy.in_process.loaded_code import digest_of_loaded

SOURCE = """
from dataclasses import dataclass

from pydantic import BaseModel

from raytx import App, Flow

FEE = 1


class Order(BaseModel):
    amount: int


@dataclass
class Bill:
    total: int


def total_of(order):
    return order.amount + FEE


async def pay(tx, order: Order):
    return [Bill(total_of(order)).total for _ in range(2)]


app = App(services=[], flows=[Flow(name="pay", input=Order, run=pay, services=[])])
"""


def app_in(file, source):
    file.write_text(source)
    # The file is older than this process.
    os.utime(file, (1, 1))
    return runpy.run_path(str(file), run_name="billing")["app"]


@pytest.mark.parametrize(
    ("old", "new"),
    [("FEE = 1", "FEE = 2"), ("+ FEE", "- FEE"), ("range(2)", "range(3)"), ("t: int", "t: float")],
)
def test_a_change_in_anything_that_a_flow_uses_changes_the_digest(tmp_path, old, new):
    first, same, changed = (
        digest_of_loaded(app_in(tmp_path / f"billing{number}.py", source))
        for number, source in enumerate([SOURCE, SOURCE, SOURCE.replace(old, new)])
    )
    assert first == same != changed


def test_code_that_was_edited_after_its_import_is_not_taken_for_the_edited_code(tmp_path):
    edited = SOURCE.replace("+ FEE", "- FEE")
    old = app_in(tmp_path / "old.py", SOURCE)
    (tmp_path / "old.py").write_text(edited)
    assert digest_of_loaded(old) != digest_of_loaded(app_in(tmp_path / "new.py", edited))


def test_code_without_a_source_equals_only_itself(tmp_path):
    one, other = (app_in(tmp_path / name, SOURCE) for name in ("one.py", "other.py"))
    for file in tmp_path.glob("*.py"):
        file.unlink()
    assert digest_of_loaded(one) == digest_of_loaded(one) != digest_of_loaded(other)
