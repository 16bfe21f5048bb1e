"""SmallBank on raytx: one client with many transactions in flight, and a deployment on SQLite."""

from functools import partial

from benchmarks import inspection
from benchmarks.orders import place_all
from benchmarks.run_plan import Measured, Plan, data_directory
from benchmarks.smallbank.app import app
from benchmarks.smallbank.workload import OPENING_MINOR, BankRequest, calls_of, check_run
from benchmarks.systems.raytx import deploy, metered
from raytx.loadgen.workloads.workload import Work

APP = "benchmarks.smallbank.app:app"
# The batch size must stay below the limit on the number of keys per step.
ACCOUNTS_PER_STEP = 5_000


def run(plan: Plan) -> Measured:
    works = [work_of(number, call) for number, call in enumerate(calls_of(plan))]
    with data_directory(plan) as data:
        with deploy(plan, data, APP) as client:
            place_all(client, openings(plan.customers), 2)
            warm_up = place_all(client, works[: plan.warm_up], plan.concurrency)
            drive = partial(place_all, client, works[plan.warm_up :], plan.concurrency)
            tally, measured = metered(client, drive, ("lock_waits", "lock_restarts"))
        totals = inspection.check_audit(measured, data, app).totals
        inspection.check_transport(measured, data, 0)
    held_minor = totals["savings_minor"] + totals["checking_minor"]
    penalties = totals["checking_penalties"]
    check_run(measured, plan, warm_up, tally, held_minor=held_minor, penalties=penalties)
    return measured


def openings(customers: int) -> list[Work]:
    works = []
    for first in range(0, customers, ACCOUNTS_PER_STEP):
        count = min(ACCOUNTS_PER_STEP, customers - first)
        opening = {"first": first, "count": count, "balance_minor": OPENING_MINOR}
        works.append(Work(first, "open_accounts", f"open-{first}", opening))
    return works


def work_of(number: int, call: BankRequest) -> Work:
    customers = {"customer": str(call.customer), "other": str(call.other)}
    return Work(
        number, call.kind, f"call-{number}", customers | {"amount_minor": call.amount_minor}
    )
