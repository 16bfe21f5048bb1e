"""Runs `raytx chaos` on a checkout with two providers, and compares their records to the log.

The payment provider drops every tenth response. The other provider is the Node.js participant. Run
as `python tests/chaos/provider_books.py --minutes 10`; all options are passed to `raytx chaos`.
"""

# ruff: noqa: T201, E402 - a command

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import closing
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(TESTS))

from providers.loyalty import OLD, loyalty
from providers.payment_provider import SECRET_KEY, PaymentProvider, every, serving
from raytx.actors.shop import place_order
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory

LOST_ONE_IN = 10


def main() -> int:
    work = Path(tempfile.mkdtemp(prefix="raytx-books-"))
    provider = PaymentProvider(every(LOST_ONE_IN, "lost"))
    with serving(provider) as payment_url, loyalty(work / "ledger") as loyalty_url:
        status = run_chaos(work / "data", payment_url, loyalty_url)
    if not provider.requests:
        shutil.rmtree(work)
        return status or 1
    orders = committed_orders(work / "data")
    messages = [json.loads(line)[1] for line in (work / "ledger").read_text().splitlines()]
    problems = [
        *wrong_payments(orders, provider.payments.values()),
        *wrong_points(orders, messages),
    ]
    print(f"log: {sum(orders.values()):,} pence in {len(orders):,} committed orders")
    print(f"provider: {provider.captured_minor:,} captured, {provider.held_minor:,} held")
    print(f"{len(provider.requests) // LOST_ONE_IN:,} answers lost; {len(problems):,} differences")
    if status or problems:
        print(*problems[:20], f"kept: {work}", sep="\n")
        return 1
    shutil.rmtree(work)
    return 0


def run_chaos(data, payment_url, loyalty_url):
    environment = os.environ | {
        "RAYTX_PAYMENT_URL": payment_url,
        "RAYTX_PAYMENT_SECRET": SECRET_KEY,
        "RAYTX_SMTP_URL": "",
        "LOYALTY_URL": loyalty_url,
        "RAYTX_LOYALTY_SECRET": OLD,
        "PYTHONPATH": str(TESTS),
    }
    command = [sys.executable, "-m", "raytx.cli.main", "chaos", *sys.argv[1:]]
    command += ["--app", "chaos.checkout_app:app", "--data", data]
    return subprocess.run(command, env=environment, check=False).returncode


def committed_orders(data):
    """The amount of each committed order, by the identity with which its references begin."""
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        committed = [
            log.stored(one.transaction).begun
            for one in log.iterate()
            if one.flow == place_order.name and one.state in ("committing", "committed")
        ]
        return {one.identity: place_order.decode_input(one.input).amount_minor for one in committed}  # type: ignore[attr-defined]


def wrong_payments(orders, payments):
    """Check that exactly the non-free orders are captured, once each, and that no hold remains."""
    captured = defaultdict(list)
    for payment in payments:
        transaction = transaction_of(payment["metadata"]["key"])
        if payment["status"] == "succeeded":
            captured[transaction].append(payment["amount"])
        elif payment["status"] == "requires_capture":
            yield f"{transaction}: {payment['amount']} still held"
    for transaction in sorted({*orders, *captured}):
        due = [orders[transaction]] if orders.get(transaction) else []
        if captured[transaction] != due:
            yield f"{transaction}: captured {captured[transaction]}, due {due}"


def wrong_points(orders, messages):
    """Each committed order is prepared and then committed; all others are rolled back."""
    received = defaultdict(list)
    for message in messages:
        received[transaction_of(message["key"])].append(message["type"].removeprefix("redeem."))
    for transaction in sorted({*orders, *received}):
        kinds = received[transaction]
        is_undone = "rollback" in kinds and "commit" not in kinds
        if not (kinds == ["prepare", "commit"] if transaction in orders else is_undone):
            yield f"{transaction}: the participant received {kinds}"


def transaction_of(key):
    return key.partition("-")[0]


if __name__ == "__main__":
    sys.exit(main())
