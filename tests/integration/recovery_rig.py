"""Takes `recovery_app` through a backup, a loss and `raytx reconcile`."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from integration import recovery_app
from integration.billing import Billing, keys, write_export
from polling import WAIT_S, until
from raytx import Client


class RecoveryRig:
    def __init__(self, billing: Billing, folder: Path) -> None:
        self.billing = billing
        self.folder = folder
        self.books = folder / "books"
        self.books.mkdir()

    def start(self, **settings: Any) -> Client:
        return self.billing.start(recovery_app.app, **settings)

    def back_up_empty(self) -> Path:
        self.start().close()
        return self.billing.back_up()

    def input(self, **fields: Any) -> dict[str, Any]:
        return {"books": str(self.books), **fields}

    def deliver(self, client: Client, key: str, *names: str, parent="deliver", flow="bill") -> None:
        client.start(parent, self.input(names=names, flow=flow), key=key).answer(WAIT_S)

    def bill(self, client: Client, name: str, flow: str = "bill", **fields: Any) -> None:
        client.submit(flow, self.input(name=name, **fields), key=name).applied().answer(WAIT_S)

    def payments(self) -> dict[str, str]:
        """Return the name of each payment's invoice, by reference."""
        return {file.name: file.read_text() for file in self.books.iterdir()}

    def paid(self) -> Counter[str]:
        return Counter(self.payments().values())

    def export(self, text: str = "") -> tuple[object, ...]:
        """Write a complete export, in which `text` follows each reference; return its options."""
        export = self.folder / "export.csv"
        rows = (f"{reference}{text},Paid\n" for reference in self.payments())
        write_export(export, "".join(("Reference,Status\n", *rows)))
        return "--payments", export, "--complete", "cards", "--since", "30d"

    def reconcile(self, *words: str, text: str = "") -> Any:
        return self.billing.ask("reconcile", *self.export(text), *words, "--yes")

    def listed(self, found: Any) -> dict[str, str]:
        """Return why each invoice is listed for entry by hand."""
        payments = self.payments()
        return {
            payments[payment["reference"]]: entry["mismatch"]
            for entry in found["by_hand"]
            for payment in entry["payments"]
        }


@pytest.fixture
def recovery(billing: Billing, tmp_path: Path) -> RecoveryRig:
    return RecoveryRig(billing, tmp_path)


def await_parked(client: Client, *expected: str) -> None:
    until(lambda: keys(client, parked=True), sorted(expected))


def await_committed(client: Client, *expected: str) -> None:
    until(lambda: set(expected).difference(keys(client, state="committed")), set())
