"""An app in memory has the same digest only if its code is known to be the same."""

import os
import runpy
import time

import pytest

from raytx.deploy.in_process import loaded_code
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


@pytest.fixture(autouse=True)
def _files_are_older_than_the_process(monkeypatch):
    monkeypatch.setattr(loaded_code, "IMPORTED_NS", time.time_ns() * 2)


def app_in(file, source):
    file.parent.mkdir(exist_ok=True)
    file.write_text(source)
    return runpy.run_path(str(file), run_name="billing")["app"]


def edit(link, newer):
    (link / "billing.py").write_text(newer.read_text())


def copy_with_its_time(link, newer):
    edit(link, newer)
    os.utime(link / "billing.py", (1, 1))


def switch_the_link(link, newer):
    link.unlink()
    link.symlink_to(newer.parent)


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


@pytest.mark.parametrize("deploy", [edit, copy_with_its_time, switch_the_link])
def test_code_that_was_replaced_after_its_import_is_not_taken_for_the_new_code(tmp_path, deploy):
    newer = tmp_path / "second" / "billing.py"
    new = app_in(newer, SOURCE.replace("+ FEE", "- FEE"))
    (tmp_path / "first").mkdir()
    link = tmp_path / "current"
    link.symlink_to("first")
    old = app_in(link / "billing.py", SOURCE)
    loaded_code.IMPORTED_NS = (link / "billing.py").stat().st_ctime_ns
    # The clock of a file system advances in steps.
    while tmp_path.stat().st_ctime_ns <= loaded_code.IMPORTED_NS:
        tmp_path.touch()
    deploy(link, newer)
    assert digest_of_loaded(old) != digest_of_loaded(new)


def test_a_method_may_wrap_something_that_is_no_function(tmp_path):
    method = "    rounded = functools.wraps(round)(lambda self: round(self.total))\n"
    source = "import functools" + SOURCE.replace("    total: int\n", "    total: int\n" + method)
    assert digest_of_loaded(app_in(tmp_path / "billing.py", source))


def test_code_without_a_source_equals_only_itself(tmp_path):
    one, other = (app_in(tmp_path / name, SOURCE) for name in ("one.py", "other.py"))
    for file in tmp_path.glob("*.py"):
        file.unlink()
    assert digest_of_loaded(one) == digest_of_loaded(one) != digest_of_loaded(other)
