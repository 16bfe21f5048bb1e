"""The contract check finds a service whose snapshots depend on the order of its commits."""

from __future__ import annotations

from pydantic import BaseModel

from raytx import Service, State
from raytx.testing import Rule, check_service


class Bill(BaseModel):
    customer: str


class Nothing(BaseModel):
    pass


class Invoices(BaseModel):
    customers: list[str]


class Books(Service):
    name = "books"

    def prepare_bill(self, state: State, request: Bill) -> Nothing:
        return Nothing()

    def commit_bill(self, state: State, request: Bill, result: Nothing) -> None:
        state["invoices"] = [*state.get("invoices", []), request.customer]

    def rollback_bill(self, state: State, request: Bill, result: Nothing) -> None: ...


class Numbered(Books):
    def query_invoices(self, state: State, request: Nothing) -> Invoices:
        return Invoices(customers=state.get("invoices", []))


class Sorted(Books):
    def query_invoices(self, state: State, request: Nothing) -> Invoices:
        return Invoices(customers=sorted(state.get("invoices", [])))


class AlsoPerformed(Numbered):
    def perform_fine(self, state: State, request: Bill) -> Nothing:
        state["invoices"] = [*state.get("invoices", []), "fine"]
        return Nothing()


BILLS = {"bill": [{"customer": "ann"}, {"customer": "bob"}]}


def test_a_query_that_reveals_the_order_of_commits_is_reported() -> None:
    (finding,) = check_service(Numbered(), BILLS, cases=0).findings
    assert finding.rule == Rule.COMMUTES
    assert finding.operation == "bill"
    assert "['ann', 'bob']} or {'customers': ['bob', 'ann']" in finding.told


def test_a_query_that_reveals_the_order_of_a_commit_and_a_perform_is_reported() -> None:
    requests = {name: [{"customer": "ann"}] for name in ("bill", "fine")}
    (finding,) = check_service(AlsoPerformed(), requests, cases=0).findings
    assert "before or after fine" in finding.told


def test_a_dependence_on_commit_order_that_no_query_reveals_is_only_a_note() -> None:
    report = check_service(Sorted(), BILLS, cases=0)
    assert report.ok
    assert report.notes[0].startswith("state['invoices'] depends on the order")


def test_the_order_check_skips_ignored_keys_and_services_without_queries() -> None:
    for report in (
        check_service(Books(), BILLS, cases=0),
        check_service(Numbered(), BILLS, cases=0, ignore_keys=["invoices"]),
    ):
        assert report.findings == ()
        assert report.notes == ()
