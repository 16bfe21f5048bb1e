"""`ServiceBench` treats a handler as a deployment does."""

import decimal

import pytest
from pydantic import BaseModel, PrivateAttr, field_serializer

from raytx import DefiniteError, NotYet, SerializableService, Service, State
from raytx.limits import RESULT_BYTES_MAX
from raytx.testing import ServiceBench


class Text(BaseModel):
    text: str = ""
    _read = PrivateAttr(default=None)

    @field_serializer("text")
    def fill(self, text: str) -> str:
        return self._read() if self._read else text


class Locking(SerializableService):
    name = "locking"

    def transact_lazy(self, state: State, request: Text) -> Text:
        result = Text(text="old")
        result._read = lambda: state["key"]
        return result

    def transact_run(self, state: State, request: Text) -> Text:
        state["key"] = "new"
        self.kept = state
        decimal.getcontext().prec = 3
        return Text(text=request.text * RESULT_BYTES_MAX)


class Compensating(Service):
    name = "compensating"
    prepare_run = Locking.transact_run

    def commit_run(self, state: State, request: Text, result: Text) -> None:
        decimal.getcontext().prec = 3

    def rollback_run(self, state: State, request: Text, result: Text) -> None: ...


def test_a_key_that_a_serializer_reads_is_locked() -> None:
    bench = ServiceBench(Locking())
    bench.state["key"] = "old"
    bench.prepare("reader", "lazy", {})
    assert isinstance(bench.prepare("writer", "run", {}), NotYet)


def test_a_state_that_a_locking_handler_has_kept_is_refused() -> None:
    bench = ServiceBench(Locking())
    bench.prepare("t", "run", {})
    with pytest.raises((DefiniteError, RuntimeError), match="state"):
        bench.service.kept["key"]


@pytest.mark.parametrize("service", [Locking, Compensating])
def test_a_result_that_is_too_large_is_refused_and_changes_nothing(service) -> None:
    bench = ServiceBench(service())
    with pytest.raises(DefiniteError, match="E_TOO_LARGE"):
        bench.done("t", "run", {"text": "ab"})
    assert dict(bench.state) == {}
    assert bench.rows == {}


@pytest.mark.parametrize("service", [Locking, Compensating])
def test_a_handler_has_a_decimal_context_of_its_own(service) -> None:
    before = decimal.getcontext().prec
    ServiceBench(service()).done("t", "run", {})
    assert decimal.getcontext().prec == before
