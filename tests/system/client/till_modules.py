"""The modules of a till, whose card service other modules set up in many ways."""

import importlib
import sys

import pytest

FLOWS = """
from functools import cached_property
from types import SimpleNamespace
from raytx import App, Call, Flow, Service, Tx
from pydantic import BaseModel

gateway = SimpleNamespace(url="fake")

class Order(BaseModel):
    id: str

class Cards(Service):
    name = "cards"
    provider = "fake"
    _account = None

    def __init__(self):
        super().__init__()
        self.options = {"provider": "fake"}
        self.gateway = gateway
        self._hooks = []
        self._handlers = {}

    @cached_property
    def session(self):
        return object()

    @property
    def account(self):
        if self._account is None:
            self._log_in()
        return self._account

    @account.setter
    def account(self, account):
        self._account = account

    def _log_in(self):
        self._account = "acct_1"

    def on(self, name):
        def register(function):
            self._handlers[name] = function
            return function
        return register

    def use(self, provider):
        self.provider = provider

    def register(self, hook):
        self._hooks.append(hook)

    def describe(self):
        return str(self.options)

    @classmethod
    def use_everywhere(cls, provider):
        cls.provider = provider

    async def prepare_charge(self, call: Call, order: Order) -> str:
        return self.provider
    async def commit_charge(self, call: Call, order: Order, result: str) -> None: ...
    async def rollback_charge(self, call: Call, order: Order, result: str | None) -> None: ...

cards = Cards()

@Flow.define(services=[cards])
async def buy(tx: Tx, order: Order) -> str:
    return await tx.step(cards.prepare_charge, order)

app = App(flows=[buy], opening=[])
"""
IMPORT = "from till_flows import Cards, app, cards, gateway\n"


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Write modules, import the last of them, and return its app."""

    def write_and_import(**modules):
        modules = {"flows": FLOWS} | modules
        for name, text in modules.items():
            (tmp_path / f"till_{name}.py").write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module(f"till_{[*modules][-1]}").app

    monkeypatch.syspath_prepend(tmp_path)
    yield write_and_import
    for name in [name for name in sys.modules if name.startswith("till_")]:
        del sys.modules[name]
