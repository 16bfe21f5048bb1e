"""Shared code for load experiments on the shop: options, deployment, audit and report."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, override

from raytx.admin.audit.auditor import audit
from raytx.client.client import Client
from raytx.definitions.settings import Settings
from raytx.loadgen.load import connected
from raytx.loadgen.load_plan import LoadPlan, Prepared
from raytx.loadgen.place import load_seed_data
from raytx.loadgen.workloads.apps import SHOP_APP
from raytx.loadgen.workloads.retail import make_baskets
from raytx.loadgen.workloads.workload import OrderFeed, ShopWorkload, new_run
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.data_directory import DataDirectory

PATIENCE_S = 60.0
# Only this many orders are kept in memory. They are reused under new ids.
BASKETS = 5_000

Report = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan(LoadPlan):
    """A load plan with an admission limit of its own."""

    open_max: int | None = None

    @override
    def settings(self) -> Settings:
        limit = {} if self.open_max is None else {"open_transactions_max": self.open_max}
        return LoadPlan.settings(self).model_copy(update=limit)


def make_parser(description: str | None, shards: int | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--shards", type=int, default=shards)
    parser.add_argument("--open-max", type=int, help="open transactions that a shard admits")
    parser.add_argument("--data", type=Path, help="data directory to keep; default: temporary")
    return parser


def run_on_shop(
    options: argparse.Namespace,
    orders: int,
    experiment: Callable[[Client, OrderFeed, argparse.Namespace], Report],
) -> Report:
    """Deploy or attach, load the seed data, run the experiment, and add the audit to its report."""
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="raytx-experiment-") as temporary:
        data = options.data or Path(temporary)
        plan = Plan(data=data, app=SHOP_APP, shards=options.shards, open_max=options.open_max)
        workload = ShopWorkload(make_baskets(BASKETS, plan.seed), orders=orders, run=new_run())
        with connected(plan) as client:
            load_seed_data(
                client, Prepared(plan, workload, trace=None, unmatched_return_lines=None)
            )
            report = experiment(client, workload.feed(), options)
            wait_until_finished(DataDirectory(data), PATIENCE_S)
            app = client.deployment.app
        audited = audit(data, app).to_json()
    return report | {
        "audit_ok": audited["ok"],
        "open": audited["open"],
        "parked": audited["parked"],
        "took_s": round(time.monotonic() - began_s, 1),
    }


def conclude(report: Report, judge: Callable[[Report], list[str]]) -> int:
    """Print the report with the thresholds that it misses; return the exit code."""
    wrong = judge(report)
    sys.stdout.write(json.dumps(report | {"wrong": wrong}, indent=1) + "\n")
    return 1 if wrong else 0
