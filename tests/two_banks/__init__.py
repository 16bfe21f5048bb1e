"""Transfers between the accounts of two banks, which share one service class.

Earlier releases had this app as `actors.bank:app`, so a sample of their data needs it too.
"""

from typing import Any, Self

from pydantic import Field, model_validator

from raytx.actors.models import LINES_MAX, Identifier, Message
from raytx.application.app import App
from raytx.definitions.definition import Context, Step
from raytx.definitions.saga import Saga
from two_banks.accounts import Accounts, OpeningLine, TransferAmount

NORTH = "north_bank"
SOUTH = "south_bank"
# The number of ordinary accounts that each bank has in the examples.
ACCOUNTS = 4
POOR = "account-poor"
BLOCKED = "account-blocked"
POOR_MINOR = 1_000
RICH_MINOR = 10**11


class Transfer(Message):
    """A transfer from an account at one bank to an account at the other, in minor units."""

    transfer_id: Identifier
    payer: Identifier
    payee: Identifier
    amount_minor: TransferAmount


class OpenAccounts(Message):
    """Opening deposits for accounts at both banks, used by tests and the load generator."""

    north: list[OpeningLine] = Field(default_factory=list, max_length=LINES_MAX)
    south: list[OpeningLine] = Field(default_factory=list, max_length=LINES_MAX)

    @model_validator(mode="after")
    def _check_not_empty(self) -> Self:
        if not self.north and not self.south:
            raise ValueError("give at least one line for north or south")
        return self


def _withdraw(context: Context) -> Any:
    return {"account": context.input.payer, "amount_minor": context.input.amount_minor}


def _deposit(context: Context) -> Any:
    return {"account": context.input.payee, "amount_minor": context.input.amount_minor}


def _transfer_id(transfer: Transfer) -> str:
    return transfer.transfer_id


def sample_transfer(number: int) -> dict[str, Any]:
    """Make an example transfer.

    Of every sixteen transfers, one has insufficient funds, one goes to a blocked account, and one
    goes to an account that does not exist.
    """
    payer = f"account-{number % ACCOUNTS}"
    payee = f"account-{number // ACCOUNTS % ACCOUNTS}"
    amount_minor = 100 + number % 900
    if number % 16 == 3:
        payer = POOR
        amount_minor = POOR_MINOR * 2 // 3
    if number % 16 == 7:
        payee = BLOCKED
    if number % 16 == 11:
        payee = "account-of-nobody"
    return {
        "transfer_id": f"transfer-{number}",
        "payer": payer,
        "payee": payee,
        "amount_minor": amount_minor,
    }


def sample_accounts(number: int) -> dict[str, Any]:
    """Make an example input of `open_accounts`; every fourth input opens a new account."""
    name = f"account-{number % ACCOUNTS}" if number % 4 else f"account-new-{number}"
    return {
        "north": [{"account": name, "amount_minor": 10_000 + number}],
        "south": [{"account": name, "amount_minor": 20_000 + number}],
    }


def _transfer(name: str, payer_bank: str, payee_bank: str) -> Saga:
    """Define a transfer. Both banks are prepared at once, as neither needs the other's vote."""
    return Saga(
        name=name,
        input=Transfer,
        business_key=_transfer_id,
        example=sample_transfer,
        steps=[
            Step(
                name="withdraw",
                service=payer_bank,
                request=_withdraw,
                compensation="release the hold",
            ),
            Step(
                name="deposit",
                service=payee_bank,
                request=_deposit,
                compensation="withdraw the announcement",
            ),
        ],
    )


def _open(side: str, bank: str) -> Step:
    def request(context: Context) -> Any:
        return {"lines": [line.model_dump() for line in getattr(context.input, side)]}

    return Step(name=side, service=bank, operation="open", request=request, compensation="withdraw")


transfer = _transfer("transfer", NORTH, SOUTH)
transfer_back = _transfer("transfer_back", SOUTH, NORTH)

open_accounts = Saga(
    name="open_accounts",
    input=OpenAccounts,
    example=sample_accounts,
    steps=[_open("north", NORTH), _open("south", SOUTH)],
)

_OPENING_LINES = [
    *({"account": f"account-{number}", "amount_minor": RICH_MINOR} for number in range(ACCOUNTS)),
    {"account": POOR, "amount_minor": POOR_MINOR},
    {"account": BLOCKED, "amount_minor": POOR_MINOR, "blocked": True},
]

app = App(
    services=[Accounts(NORTH), Accounts(SOUTH)],
    flows=[transfer, transfer_back, open_accounts],
    opening=[("open_accounts", {"north": _OPENING_LINES, "south": _OPENING_LINES})],
)
