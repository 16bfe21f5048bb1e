"""A handler is not blamed if raytx or Python's import system calls `id` on its behalf."""

import importlib
import sys

from raytx import Call, Service
from raytx.testing.contract.side_effects import NondeterminismCheck


class Mail(Service):
    name = "mail"

    async def perform_send(self, call: Call, text: str) -> None: ...


def first_use_in(code):
    check = NondeterminismCheck()
    check.run(code)
    return check.first_use()


def test_a_handler_may_assign_an_attribute():
    mail = Mail()
    assert first_use_in(lambda: setattr(mail, "sent", 1)) == ""
    assert "(id)" in first_use_in(lambda: id(mail))


def test_a_handler_may_import_a_module_that_has_no_bytecode_yet(tmp_path, monkeypatch):
    (tmp_path / "imported_late.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    assert first_use_in(lambda: importlib.import_module("imported_late")) == ""
    del sys.modules["imported_late"]
