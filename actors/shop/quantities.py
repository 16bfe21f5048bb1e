"""How the serializable shop stores its counts: each as a quantity under a key of its own.

- `stock/<SKU>`, `received/<SKU>` and `returned/<SKU>` count units.
- `balance/<id>`, `deposited/<id>` and `refunded/<id>` count minor units, and `account/<id>` has
  only the account's currency and its `blocked` flag.

The units sold and the money captured follow from these counts. All other keys are those of the
ordinary shop, whose records may also be found in the serializable shop's stored data.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

_UNITS = ("stock", "received", "returned")
_MONEY = ("balance", "deposited", "refunded")


def split_stock(key: str, value: Any) -> dict[str, Any]:
    """Migrate the record of a SKU to quantities."""
    kind, _, sku = key.partition("/")
    if kind != "sku":
        return {key: value}
    on_hand, _, _, returned, received = value
    return {f"stock/{sku}": on_hand, f"received/{sku}": received, f"returned/{sku}": returned}


def split_account(key: str, value: Any) -> dict[str, Any]:
    """Migrate the record of an account to quantities."""
    kind, _, name = key.partition("/")
    if kind != "account":
        return {key: value}
    counts = {f"{count}/{name}": value[f"{count}_minor"] for count in _MONEY}
    return {key: {"currency": value["currency"], "blocked": value["blocked"]}, **counts}


def as_records(items: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the state of either shop in the form of the ordinary shop, for audits."""
    skus: defaultdict[str, dict[str, Any]] = defaultdict(lambda: dict.fromkeys(_UNITS, 0))
    accounts: defaultdict[str, dict[str, Any]] = defaultdict(lambda: dict.fromkeys(_MONEY, 0))
    for key, value in items:
        kind, _, name = key.partition("/")
        if kind in _UNITS or kind in _MONEY:
            (skus if kind in _UNITS else accounts)[name][kind] = value
        elif kind == "account" and "balance_minor" not in value:
            accounts[name] |= value
        else:
            yield key, value
    for sku, units in skus.items():
        stock, received, returned = (units[count] for count in _UNITS)
        yield f"sku/{sku}", [stock, 0, received + returned - stock, returned, received]
    for name, account in accounts.items():
        money = {count: account.pop(count) for count in _MONEY}
        money |= {"held": 0, "captured": money["deposited"] + money["refunded"] - money["balance"]}
        totals = {f"{count}_minor": amount for count, amount in money.items()}
        yield f"account/{name}", {**account, **totals, "opened": True, "deposits_open": 0}
