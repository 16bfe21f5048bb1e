"""SmallBank as an app: savings and checking are two serializable services."""

from collections.abc import Callable, Iterable
from typing import Any

from pydantic import BaseModel

from raytx import (
    App,
    Context,
    LedgerRow,
    Refused,
    Saga,
    SerializableService,
    ServiceAudit,
    State,
    Step,
)

NOT_COVERED = "NOT_COVERED"
PENALTY_MINOR = 100


class Request(BaseModel):
    customer: str
    other: str = ""
    amount_minor: int = 0
    # The balance that the transaction read from the customer's savings account.
    savings_minor: int = 0


class Balance(BaseModel):
    balance_minor: int


class Check(BaseModel):
    is_overdrawn: bool


class Opening(BaseModel):
    first: int
    count: int
    balance_minor: int


class Accounts(SerializableService):
    def transact_open(self, state: State, request: Opening) -> Opening:
        for customer in range(request.first, request.first + request.count):
            state[str(customer)] = request.balance_minor
        return request

    def transact_read(self, state: State, request: Request) -> Balance:
        return Balance(balance_minor=request.savings_minor + state[request.customer])

    def audit(
        self,
        state: State,
        rows: Iterable[LedgerRow],
        *,
        purged: bool = False,  # noqa: ARG002 - a run is shorter than the retention period
    ) -> ServiceAudit:
        checks = (row for row in rows if (row.operation, row.state) == ("check", "COMMITTED"))
        totals = {
            f"{self.name}_minor": sum(balance for _, balance in state.items()),
            f"{self.name}_penalties": sum(row.result["is_overdrawn"] for row in checks),
        }
        return ServiceAudit(totals, [])


class Savings(Accounts):
    name = "savings"

    def transact_withdraw(self, state: State, request: Request) -> Balance | Refused:
        left = state[request.customer] - request.amount_minor
        if left < 0:
            return Refused(NOT_COVERED)
        state[request.customer] = left
        return Balance(balance_minor=left)

    def transact_empty(self, state: State, request: Request) -> Balance:
        found = state[request.customer]
        state[request.customer] = 0
        return Balance(balance_minor=found)


class Checking(Accounts):
    name = "checking"

    def transact_deposit(self, state: State, request: Request) -> Balance:
        state[request.customer] = balance = state[request.customer] + request.amount_minor
        return Balance(balance_minor=balance)

    def transact_pay(self, state: State, request: Request) -> Balance | Refused:
        left = state[request.customer] - request.amount_minor
        if left < 0:
            return Refused(NOT_COVERED)
        state[request.customer] = left
        state[request.other] += request.amount_minor
        return Balance(balance_minor=left)

    def transact_merge(self, state: State, request: Request) -> Balance:
        total = request.savings_minor + state[request.customer]
        state[request.customer] = 0
        state[request.other] += total
        return Balance(balance_minor=total)

    def transact_check(self, state: State, request: Request) -> Check:
        balance = state[request.customer]
        is_overdrawn = request.savings_minor + balance < request.amount_minor
        state[request.customer] = balance - request.amount_minor - is_overdrawn * PENALTY_MINOR
        return Check(is_overdrawn=is_overdrawn)


def _input(context: Context) -> Any:
    return context.input


def _with_savings(context: Context[Request]) -> Any:
    return vars(context.input) | {"savings_minor": context.results["savings"]["balance_minor"]}


def _step(service: str, operation: str, request: Callable[[Context], Any] = _input) -> Step:
    after = ["savings"] if request is _with_savings else []
    return Step(name=service, service=service, operation=operation, request=request, after=after)


_STEPS = {
    "amalgamate": [_step("savings", "empty"), _step("checking", "merge", _with_savings)],
    "balance": [_step("savings", "read"), _step("checking", "read", _with_savings)],
    "deposit_checking": [_step("checking", "deposit")],
    "send_payment": [_step("checking", "pay")],
    "transact_savings": [_step("savings", "withdraw")],
    "write_check": [_step("savings", "read"), _step("checking", "check", _with_savings)],
}
open_accounts = Saga(
    name="open_accounts", input=Opening, steps=[_step("savings", "open"), _step("checking", "open")]
)
app = App(
    [Savings(), Checking()],
    [
        *(Saga(name=name, input=Request, steps=steps) for name, steps in _STEPS.items()),
        open_accounts,
    ],
)
