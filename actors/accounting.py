"""Accounts and audit checks that the example shop's services share."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from raytx.actors.models import RefusalCode
from raytx.actors.service import Refused, State
from raytx.application.participant import LedgerRow

VIOLATIONS_MAX = 100
# The states of ledger rows.
PREPARED = "PREPARED"
COMMITTED = "COMMITTED"
DONE = "DONE"

# Amounts by account or SKU.
Sums = defaultdict[str, int]


class DepositLine(Protocol):
    """A deposit into one account.

    The deposit also sets the account's `blocked` flag, unless `blocked` is None.
    """

    account: str
    amount_minor: int
    blocked: bool | None


@dataclass(frozen=True, slots=True)
class StoredAccounts:
    """Accounts that cannot be overdrawn, each stored as a dictionary under `account/<id>`.

    Every account has `balance_minor`, `held_minor` (the part of the balance that is on hold) and
    `blocked`. Each service names the other fields differently, and stored data depends on those
    names.
    """

    # The name of the field that says whether any deposit into the account has committed. The
    # account cannot be used before its first deposit commits.
    opened: str
    # The fields that hold the total amounts captured and deposited.
    captured: str
    deposited: str
    # The field that counts the deposits that are prepared but undecided.
    open_deposits: str

    def hold(
        self, state: State, name: str, amount_minor: int, currency: str = ""
    ) -> Refused | None:
        """Put money on hold, or return the reason why the account cannot pay.

        `currency` may be an empty string.
        """
        key = f"account/{name}"
        account: Any = state.get(key)
        refusal = self.check_usable(account, name, currency)
        if refusal is not None:
            return refusal
        available = account["balance_minor"] - account["held_minor"]
        if amount_minor > available:
            return refuse_funds(name, amount_minor - available, currency)
        account["held_minor"] += amount_minor
        state[key] = account
        return None

    def capture(self, state: State, name: str, amount_minor: int) -> None:
        """Take money that is on hold out of the account."""
        key = f"account/{name}"
        account = state[key]
        account["held_minor"] -= amount_minor
        account["balance_minor"] -= amount_minor
        account[self.captured] += amount_minor
        state[key] = account

    def release(self, state: State, name: str, amount_minor: int) -> None:
        """Release a hold, so that the account can spend the money again."""
        key = f"account/{name}"
        account = state[key]
        account["held_minor"] -= amount_minor
        state[key] = account

    def check_usable(self, account: Any, name: str, currency: str = "") -> Refused | None:
        """Return the reason why an account cannot pay or be paid, or None if it is usable."""
        return check_account(account if account and account[self.opened] else None, name, currency)

    def prepare_deposit(self, state: State, accounts: Mapping[str, Any]) -> None:
        """Create the accounts that a deposit names but that do not exist yet.

        The new accounts are empty. They are created at prepare so that the commit cannot fail.
        """
        for name, account in accounts.items():
            account[self.open_deposits] += 1
            state[f"account/{name}"] = account

    def commit_deposit(self, state: State, lines: Iterable[DepositLine]) -> None:
        """Credit the accounts and mark them as usable."""
        accounts: dict[str, Any] = {}
        for line in lines:
            key = f"account/{line.account}"
            account = accounts[key] = accounts.get(key) or state[key]
            account["balance_minor"] += line.amount_minor
            account[self.deposited] += line.amount_minor
            if line.blocked is not None:
                account["blocked"] = line.blocked
        for key, account in accounts.items():
            account[self.open_deposits] -= 1
            account[self.opened] = True
            state[key] = account

    def rollback_deposit(self, state: State, lines: Iterable[DepositLine]) -> None:
        """Delete each account that this deposit created, unless another deposit needs it."""
        for name in dict.fromkeys(line.account for line in lines):
            account = state[f"account/{name}"]
            account[self.open_deposits] -= 1
            if account[self.opened] or account[self.open_deposits]:
                state[f"account/{name}"] = account
            else:
                del state[f"account/{name}"]


def check_account(account: Any, name: str, currency: str) -> Refused | None:
    """Like `StoredAccounts.check_usable`, for an account that is open, or else None."""
    if account is None:
        return refuse_unknown(name)
    if account["blocked"]:
        return Refused(RefusalCode.ACCOUNT_BLOCKED, f"account {name} is blocked")
    if currency and account["currency"] != currency:
        return refuse_currency(name, account["currency"], currency)
    return None


def refuse_unknown(name: str) -> Refused:
    return Refused(RefusalCode.UNKNOWN_ACCOUNT, f"account {name} was never opened")


def refuse_funds(name: str, short_minor: int, currency: str) -> Refused:
    short = f"{short_minor} {currency}".rstrip()
    return Refused(
        RefusalCode.INSUFFICIENT_FUNDS, f"account {name} is short by {short} minor units"
    )


def refuse_currency(name: str, have: str, asked: str) -> Refused:
    return Refused(
        RefusalCode.CURRENCY_MISMATCH, f"account {name} is in {have}, but the amount is in {asked}"
    )


class AuditChecks:
    """Compares the totals of one service, and collects violations.

    `purged` says that old ledger rows have been deleted. The remaining rows may then add up to less
    than the totals in the state, but never to more.
    """

    def __init__(self, *, purged: bool) -> None:
        self._purged = purged
        self._texts: list[str] = []
        self._count = 0

    def add(self, text: str) -> None:
        self._count += 1
        if self._count <= VIOLATIONS_MAX:
            self._texts.append(text)

    def equal(self, where: str, what: str, left: int, right: int) -> None:
        if left != right:
            self.add(f"{where}: {what}: {left} is not {right}")

    def within(self, where: str, what: str, value: int, most: int) -> None:
        """Check that a value is between 0 and `most`, inclusive."""
        if not 0 <= value <= most:
            self.add(f"{where}: {what}: {value} is not between 0 and {most}")

    def matches_rows(self, where: str, what: str, state: int, rows: int) -> None:
        """Check that the finished ledger rows add up to the total in the state."""
        if rows > state or (rows < state and not self._purged):
            self.add(
                f"{where}: {what}: the state says {state}, but the ledger's rows add up to {rows}"
            )

    @property
    def violations(self) -> list[str]:
        """The first violations, followed by a line that counts the rest."""
        rest = self._count - len(self._texts)
        return [*self._texts, f"and {rest} more violations"] if rest else list(self._texts)


class LedgerSums:
    """Totals of a service's ledger rows, by operation.

    The totals are computed from the requests rather than the results, so that an audit notices a
    wrong result. `amounts` maps each operation to a function that lists a row's amounts by account
    or SKU.
    """

    def __init__(
        self,
        rows: Iterable[LedgerRow],
        amounts: Mapping[str, Callable[[LedgerRow], Iterable[tuple[str, int]]]],
    ) -> None:
        self.prepared: Mapping[str, Sums] = {name: defaultdict(int) for name in amounts}
        self.committed: Mapping[str, Sums] = {name: defaultdict(int) for name in amounts}
        self.rows: Counter[tuple[str, str]] = Counter()
        by_state = {PREPARED: self.prepared, COMMITTED: self.committed}
        for row in rows:
            if row.operation in amounts and row.state in by_state:
                self.rows[row.operation, row.state] += 1
                sums = by_state[row.state][row.operation]
                for name, amount in amounts[row.operation](row):
                    sums[name] += amount

    def names(self) -> set[str]:
        """Every account or SKU that a row names."""
        return set().union(*self.prepared.values(), *self.committed.values())


def moved_money(row: LedgerRow) -> Iterable[tuple[str, int]]:
    """The money that a row moves, in minor units by account."""
    return [(row.request["account"], row.request["amount_minor"])]


def deposited_money(row: LedgerRow) -> Iterable[tuple[str, int]]:
    """Return the amount that a committed deposit has added to each account.

    For a deposit that is only prepared, return 1 for each account, so that the sum counts the
    account's open deposits.
    """
    lines = row.request["lines"]
    if row.state == PREPARED:
        return [(account, 1) for account in {line["account"] for line in lines}]
    return [(line["account"], line["amount_minor"]) for line in lines]
