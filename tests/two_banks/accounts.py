"""The accounts of one bank: debits are held at prepare, and credits are applied at commit.

State: `account/<id>` stores the balance, holds, announced transfers and totals, in minor units of
one currency (see `raytx.actors.accounting`). Nothing else is stored, so the state
does not grow with the number of transfers.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, override

from pydantic import Field, StrictBool

from raytx.actors.accounting import (
    AuditChecks,
    LedgerSums,
    StoredAccounts,
    deposited_money,
    moved_money,
)
from raytx.actors.models import (
    AMOUNT_MINOR_MAX,
    LINES_MAX,
    AmountMinor,
    Identifier,
    Message,
    Result,
)
from raytx.actors.service import Refused, Service, State
from raytx.application.participant import LedgerRow, ServiceAudit

TransferAmount = Annotated[int, Field(strict=True, gt=0, le=AMOUNT_MINOR_MAX)]
_ACCOUNTS = StoredAccounts(
    opened="open", captured="sent_minor", deposited="opened_minor", open_deposits="openings"
)
_TOTALS = (
    "balance_minor",
    "held_minor",
    "announced_minor",
    "opened_minor",
    "sent_minor",
    "received_minor",
)


class MoveRequest(Message):
    """A request to debit or credit one account."""

    account: Identifier
    amount_minor: TransferAmount


class Promised(Result):
    """The amount that will be debited or credited when the transfer commits."""

    amount_minor: int


class OpeningLine(Message):
    """A deposit into one account, which is opened if it does not exist.

    The deposit also sets the account's `blocked` flag, if `blocked` is given.
    """

    account: Identifier
    amount_minor: AmountMinor
    blocked: StrictBool | None = None


class OpenRequest(Message):
    """A request to deposit money into any number of accounts."""

    lines: Annotated[list[OpeningLine], Field(max_length=LINES_MAX)]


class Opened(Result):
    """How much was deposited, and into how many accounts."""

    amount_minor: int
    accounts: int


class Accounts(Service):
    """Accounts that cannot be overdrawn: a withdrawal places a hold on the available balance.

    Args:
        name: the bank's name, which must be unique in its app.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def prepare_withdraw(self, state: State, request: MoveRequest) -> Promised | Refused:
        refusal = _ACCOUNTS.hold(state, request.account, request.amount_minor)
        return refusal or Promised(amount_minor=request.amount_minor)

    def commit_withdraw(self, state: State, request: MoveRequest, result: Promised) -> None:
        _ACCOUNTS.capture(state, request.account, request.amount_minor)

    def rollback_withdraw(self, state: State, request: MoveRequest, result: Promised) -> None:
        _ACCOUNTS.release(state, request.account, request.amount_minor)

    def prepare_deposit(self, state: State, request: MoveRequest) -> Promised | Refused:
        """Record the incoming amount, which cannot be spent until the transfer commits."""
        key = f"account/{request.account}"
        account: Any = state.get(key)
        refusal = _ACCOUNTS.check_usable(account, request.account)
        if refusal is not None:
            return refusal
        account["announced_minor"] += request.amount_minor
        state[key] = account
        return Promised(amount_minor=request.amount_minor)

    def commit_deposit(self, state: State, request: MoveRequest, result: Promised) -> None:
        key = f"account/{request.account}"
        account = state[key]
        account["announced_minor"] -= request.amount_minor
        account["balance_minor"] += request.amount_minor
        account["received_minor"] += request.amount_minor
        state[key] = account

    def rollback_deposit(self, state: State, request: MoveRequest, result: Promised) -> None:
        key = f"account/{request.account}"
        account = state[key]
        account["announced_minor"] -= request.amount_minor
        state[key] = account

    def prepare_open(self, state: State, request: OpenRequest) -> Opened | Refused:
        """Create the missing accounts, without money, so that the commit cannot fail."""
        names = dict.fromkeys(line.account for line in request.lines)
        accounts = {name: state.get(f"account/{name}") or _new_account() for name in names}
        _ACCOUNTS.prepare_deposit(state, accounts)
        return Opened(
            amount_minor=sum(line.amount_minor for line in request.lines), accounts=len(accounts)
        )

    def commit_open(self, state: State, request: OpenRequest, result: Opened) -> None:
        _ACCOUNTS.commit_deposit(state, request.lines)

    def rollback_open(self, state: State, request: OpenRequest, result: Opened) -> None:
        _ACCOUNTS.rollback_deposit(state, request.lines)

    @override
    def audit(
        self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        """Check that the totals of the accounts and of the ledger rows agree exactly.

        When no transfer is open, the money received by all banks equals the money sent. Memory use
        grows with the number of accounts, not of transfers.
        """
        checks = AuditChecks(purged=purged)
        ledger = LedgerSums(
            rows, {"withdraw": moved_money, "deposit": moved_money, "open": deposited_money}
        )
        totals = dict.fromkeys(_TOTALS, 0)
        names = set()
        for key, account in state.items():
            name = key.removeprefix("account/")
            names.add(name)
            for total in _TOTALS:
                totals[total] += account[total]
            _check_account(checks, name, account, ledger)
        for name in sorted(ledger.names() - names):
            checks.add(f"account {name}: it appears in ledger rows, but does not exist")
        return ServiceAudit({**totals, "accounts": len(names)}, checks.violations)


def _new_account() -> dict[str, Any]:
    return {**dict.fromkeys(_TOTALS, 0), "blocked": False, "open": False, "openings": 0}


def _check_account(
    checks: AuditChecks, name: str, account: Mapping[str, Any], ledger: LedgerSums
) -> None:
    where = f"account {name}"
    prepared = ledger.prepared
    committed = ledger.committed
    balance, held, announced, opened, sent, received = (account[total] for total in _TOTALS)
    checks.within(where, "amount held, limited by the balance", held, balance)
    checks.equal(where, "opened + received vs. balance + sent", opened + received, balance + sent)
    checks.equal(where, "amount held vs. prepared rows", held, prepared["withdraw"][name])
    checks.equal(where, "amount announced vs. prepared rows", announced, prepared["deposit"][name])
    checks.equal(where, "openings vs. prepared rows", account["openings"], prepared["open"][name])
    checks.matches_rows(where, "sent", sent, committed["withdraw"][name])
    checks.matches_rows(where, "received", received, committed["deposit"][name])
    checks.matches_rows(where, "opened", opened, committed["open"][name])
