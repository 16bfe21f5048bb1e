"""The payment service: money is held at prepare, captured at commit, and given back by refunds.

State: `account/<id>` stores the balance, holds and totals in minor units (see
`raytx.actors.accounting`). `payment/<order id>` stores the amount claimed by
refunds, and is first HELD and then CAPTURED. Requests carry a digest of the card token, never the
token itself.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Annotated, Any, Protocol

from pydantic import Field, StrictBool

from raytx.actors.accounting import (
    AuditChecks,
    LedgerSums,
    StoredAccounts,
    Sums,
    deposited_money,
    moved_money,
    refuse_currency,
    refuse_unknown,
)
from raytx.actors.models import (
    LINES_MAX,
    AmountMinor,
    Currency,
    Identifier,
    Message,
    RefusalCode,
    Result,
)
from raytx.actors.service import NotYet, Refused, Service, State
from raytx.application.participant import LedgerRow, ServiceAudit

HELD = "HELD"
CAPTURED = "CAPTURED"
CURRENCY_DEFAULT = "GBP"
_ACCOUNTS = StoredAccounts(
    opened="opened",
    captured="captured_minor",
    deposited="deposited_minor",
    open_deposits="deposits_open",
)


class AuthorizeRequest(Message):
    """Hold the price of an order. The card is identified only by its token's BLAKE2 digest."""

    order_id: Identifier
    account: Identifier
    amount_minor: AmountMinor
    currency: Currency = CURRENCY_DEFAULT
    card_fingerprint: Annotated[str, Field(strict=True, pattern=r"^[0-9a-f]{32}$")]


class Authorized(Result):
    """A hold. Its code is derived from the order id, so a retry returns the same code."""

    authorization: str
    amount_minor: int
    currency: str


class RefundRequest(Message):
    """Refund all or part of a captured payment to the account that paid."""

    order_id: Identifier
    return_id: Identifier
    account: Identifier
    amount_minor: AmountMinor
    currency: Currency = CURRENCY_DEFAULT


class Refunded(Result):
    """The refunded amount."""

    amount_minor: int
    currency: str


class AccountLine(Message):
    """A deposit into one account, which is opened if it does not exist.

    The deposit also sets the account's `blocked` flag, if `blocked` is given.
    """

    account: Identifier
    amount_minor: AmountMinor
    currency: Currency = CURRENCY_DEFAULT
    blocked: StrictBool | None = None


class DepositRequest(Message):
    """A request to deposit money into one or more accounts."""

    lines: Annotated[list[AccountLine], Field(max_length=LINES_MAX)]


class Deposited(Result):
    """How much was deposited, over all currencies, and into how many accounts."""

    amount_minor: int
    accounts: int


class AccountLookup(Message):
    """Identifies the account that a query asks about."""

    account: Identifier


class Balance(Result):
    """An account's balance in minor units. The available amount is the balance minus the holds."""

    balance_minor: int
    held_minor: int
    available_minor: int
    currency: str


class Payment(Service):
    """Accounts that cannot be overspent: a prepare places a hold on the available balance."""

    name = "payment"
    commutes = True

    def prepare_authorize(
        self, state: State, request: AuthorizeRequest
    ) -> Authorized | Refused | NotYet:
        refusal = _ACCOUNTS.hold(state, request.account, request.amount_minor, request.currency)
        return refusal or record_payment(state, request, HELD)

    def commit_authorize(self, state: State, request: AuthorizeRequest, result: Authorized) -> None:  # noqa: ARG002 - the amount is in the request
        _ACCOUNTS.capture(state, request.account, request.amount_minor)
        # The old value need not be read, because an uncaptured payment can have no refund.
        state[f"payment/{request.order_id}"] = stored_payment(request, CAPTURED)

    def rollback_authorize(
        self,
        state: State,
        request: AuthorizeRequest,
        result: Authorized,  # noqa: ARG002 - the amount is in the request
    ) -> None:
        _ACCOUNTS.release(state, request.account, request.amount_minor)
        del state[f"payment/{request.order_id}"]

    def prepare_refund(self, state: State, request: RefundRequest) -> Refunded | Refused | NotYet:
        """Claim the amount from the payment; the account is credited at commit."""
        claimed = claim_refund(state, request)
        if isinstance(claimed, Refused | NotYet):
            return claimed
        return Refunded(amount_minor=request.amount_minor, currency=request.currency)

    def commit_refund(self, state: State, request: RefundRequest, result: Refunded) -> None:  # noqa: ARG002 - the amount is in the request
        key = f"account/{request.account}"
        account = state[key]
        account["balance_minor"] += request.amount_minor
        account["refunded_minor"] += request.amount_minor
        state[key] = account

    def rollback_refund(self, state: State, request: RefundRequest, result: Refunded) -> None:  # noqa: ARG002 - the amount is in the request
        drop_claim(state, request)

    def prepare_deposit(
        self, state: State, request: DepositRequest
    ) -> Deposited | Refused | NotYet:
        """Create the missing accounts, so that the commit cannot fail."""
        accounts: dict[str, Any] = {}
        for line in request.lines:
            name = line.account
            currency = line.currency
            account = accounts.get(name) or state.get(f"account/{name}") or _new_account(currency)
            if account["currency"] != currency:
                return refuse_currency(name, account["currency"], currency)
            accounts[name] = account
        _ACCOUNTS.prepare_deposit(state, accounts)
        return Deposited(
            amount_minor=sum(line.amount_minor for line in request.lines), accounts=len(accounts)
        )

    def commit_deposit(self, state: State, request: DepositRequest, result: Deposited) -> None:  # noqa: ARG002 - the lines are in the request
        _ACCOUNTS.commit_deposit(state, request.lines)

    def rollback_deposit(self, state: State, request: DepositRequest, result: Deposited) -> None:  # noqa: ARG002 - the lines are in the request
        _ACCOUNTS.rollback_deposit(state, request.lines)

    def query_balance(self, state: State, request: AccountLookup) -> Balance | Refused:
        account = state.get(f"account/{request.account}")
        if account is None or not account["opened"]:
            return refuse_unknown(request.account)
        balance_minor = account["balance_minor"]
        held_minor = account["held_minor"]
        return Balance(
            balance_minor=balance_minor,
            held_minor=held_minor,
            available_minor=balance_minor - held_minor,
            currency=account["currency"],
        )

    def audit(
        self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        """Check that the totals of the accounts, the payments and the ledger rows agree.

        Memory use grows with the number of accounts, not of orders.
        """
        return audit_accounts(state.items(), rows, purged=purged)


def audit_accounts(
    records: Iterable[tuple[str, Any]], rows: Iterable[LedgerRow], *, purged: bool
) -> ServiceAudit:
    checks = AuditChecks(purged=purged)
    payments = PaymentSums()
    accounts: dict[str, Mapping[str, Any]] = {}
    for key, value in records:
        kind, _, name = key.partition("/")
        if kind == "account":
            accounts[name] = value
        elif kind == "payment":
            payments.add(key, value, checks)
    ledger = LedgerSums(
        rows, {"authorize": moved_money, "refund": moved_money, "deposit": deposited_money}
    )
    for name, account in accounts.items():
        _check_account(checks, name, account, payments, ledger)
    named = ledger.names().union(payments.held, payments.captured)
    for name in sorted(named - accounts.keys()):
        checks.add(f"account {name}: it appears in payments or ledger rows, but does not exist")
    totals = ("captured", "refunded", "held", "balance", "deposited")
    return ServiceAudit(
        {
            **{f"{total}_minor": _total(accounts, f"{total}_minor") for total in totals},
            "accounts": len(accounts),
        },
        checks.violations,
    )


def record_payment(state: State, request: AuthorizeRequest, phase: str) -> Authorized | Refused:
    """Store the payment of an order, unless the order has one already."""
    order_id = request.order_id
    key = f"payment/{order_id}"
    if state.get(key) is not None:
        return Refused(RefusalCode.DUPLICATE_PAYMENT, f"order {order_id} already has a payment")
    state[key] = stored_payment(request, phase)
    code = blake2b(order_id.encode(), digest_size=6, person=b"authorization").hexdigest()
    return Authorized(
        authorization=f"A{code.upper()}",
        amount_minor=request.amount_minor,
        currency=request.currency,
    )


def claim_refund(state: State, request: RefundRequest) -> dict[str, Any] | Refused | NotYet:
    """Reserve part of a captured payment for this refund, and return the payment."""
    key = f"payment/{request.order_id}"
    payment: dict[str, Any] | None = state.get(key)
    if payment is None or payment["account"] != request.account:
        return Refused(
            RefusalCode.UNKNOWN_PAYMENT,
            f"account {request.account} has no payment for order {request.order_id}",
        )
    if payment["phase"] == HELD:
        return NotYet(f"the payment of order {request.order_id} is held but not captured yet")
    refusal = _check_refund(payment, request)
    if refusal is not None:
        return refusal
    payment["claimed_minor"] += request.amount_minor
    payment["returns"].append(request.return_id)
    state[key] = payment
    return payment


def drop_claim(state: State, request: RefundRequest) -> None:
    """Undo `claim_refund`."""
    key = f"payment/{request.order_id}"
    payment = state[key]
    payment["claimed_minor"] -= request.amount_minor
    payment["returns"].remove(request.return_id)
    state[key] = payment


def _check_refund(payment: Mapping[str, Any], request: RefundRequest) -> Refused | None:
    if request.return_id in payment["returns"]:
        return Refused(
            RefusalCode.DUPLICATE_RETURN, f"return {request.return_id} has already been used"
        )
    if payment["currency"] != request.currency:
        return refuse_currency(request.account, payment["currency"], request.currency)
    left = payment["amount_minor"] - payment["claimed_minor"]
    if request.amount_minor > left:
        return Refused(
            RefusalCode.REFUND_EXCEEDS,
            f"order {request.order_id}: cannot refund {request.amount_minor}: only {left} "
            f"{request.currency} minor units are left",
        )
    return None


class PaymentRequest(Protocol):
    """The fields of a request that a payment stores."""

    account: str
    amount_minor: int
    currency: str


def stored_payment(request: PaymentRequest, phase: str) -> dict[str, Any]:
    """Make the value of `payment/<order id>`."""
    return {
        "phase": phase,
        "account": request.account,
        "amount_minor": request.amount_minor,
        "currency": request.currency,
        "claimed_minor": 0,
        "returns": [],
    }


def _new_account(currency: str) -> dict[str, Any]:
    return {
        "currency": currency,
        "balance_minor": 0,
        "held_minor": 0,
        "deposited_minor": 0,
        "captured_minor": 0,
        "refunded_minor": 0,
        "blocked": False,
        "opened": False,
        "deposits_open": 0,
    }


@dataclass(slots=True)
class PaymentSums:
    """The total minor units of each account over all payments in the state."""

    held: Sums = field(default_factory=lambda: defaultdict(int))
    captured: Sums = field(default_factory=lambda: defaultdict(int))
    claimed: Sums = field(default_factory=lambda: defaultdict(int))

    def add(self, key: str, payment: Mapping[str, Any], checks: AuditChecks) -> None:
        """Add one payment, and check that its refunds do not exceed the captured amount."""
        account = payment["account"]
        amount_minor = payment["amount_minor"]
        captured = payment["phase"] == CAPTURED
        sums = self.captured if captured else self.held
        sums[account] += amount_minor
        self.claimed[account] += payment["claimed_minor"]
        claimable = amount_minor if captured else 0
        checks.within(key, "amount claimed back", payment["claimed_minor"], claimable)


def _check_account(
    checks: AuditChecks,
    name: str,
    account: Mapping[str, Any],
    payments: PaymentSums,
    ledger: LedgerSums,
) -> None:
    where = f"account {name}"
    prepared = ledger.prepared
    committed = ledger.committed
    balance, held, deposited, captured, refunded = (
        account[f"{part}_minor"]
        for part in ("balance", "held", "deposited", "captured", "refunded")
    )
    checks.within(where, "amount held, limited by the balance", held, balance)
    checks.equal(
        where,
        "deposited + refunded vs. balance + captured",
        deposited + refunded,
        balance + captured,
    )
    checks.equal(where, "amount held vs. payments on hold", held, payments.held[name])
    checks.equal(where, "amount held vs. prepared rows", held, prepared["authorize"][name])
    checks.equal(where, "amount captured vs. captured payments", captured, payments.captured[name])
    checks.equal(
        where,
        "amount claimed back vs. refunded + refunding",
        payments.claimed[name],
        refunded + prepared["refund"][name],
    )
    checks.equal(
        where,
        "open deposits vs. prepared rows",
        account["deposits_open"],
        prepared["deposit"][name],
    )
    checks.matches_rows(where, "captured", captured, committed["authorize"][name])
    checks.matches_rows(where, "refunded", refunded, committed["refund"][name])
    checks.matches_rows(where, "deposited", deposited, committed["deposit"][name])


def _total(accounts: Mapping[str, Mapping[str, Any]], name: str) -> int:
    return sum(account[name] for account in accounts.values())
