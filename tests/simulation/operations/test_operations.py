"""Bugs that are planted in reloads, migrations and restores, and that schedules must find."""

from datetime import timedelta
from functools import cache
from unittest.mock import patch

import pytest

from raytx import App, Flow, Tx
from raytx.actors.runtime.migrations.migrator import Migrator
from raytx.admin.data import loss_advice
from raytx.deploy.check import release_check
from raytx.deploy.check.migration_check import MigrationTrials
from raytx.deploy.check.replay_check import FlowReplay
from raytx.deploy.reloads.handover import Handover
from raytx.orchestrator.core.recovery import repeats
from raytx.orchestrator.transaction_log.lost_orders import LostOrders
from raytx.orchestrator.transaction_log.lost_work import LastLoss
from raytx.runtime.gate import Gate
from raytx.testing import Options, Simulator, Workload
from simulation.engine.processes.log import CheckedLog
from simulation.generated import DAY_MS, Input
from simulation.programs import Carrier, Machine, Op, Program, Receipt
from simulation.seed_search import find_bug

RELOAD = {"handover": True, "transactions": 4, "spread_ms": 200, "phase_ms": 200}
CHANGE = RELOAD | {"bad_release": "changed", "transactions": 1, "spread_ms": 0, "delay_ms": 30}
MIGRATION = RELOAD | {"migrations": 1, "bad_migration": "entries"}
RESTORE = {"restore_after_ms": 2 * DAY_MS, "phase_ms": 100}
# The sequence numbers of a decision and of the last flow record, when there is neither.
NO_PROGRESS = (0, 0)


async def _count(tx: Tx, data: Input) -> None:
    await tx.step("desk.run", Program(ops=[Op("add", f"a{data.number}")]))


async def _wait(tx: Tx, data: Input) -> None:
    for _ in range(3):
        await _count(tx, data)
    await tx.sleep(timedelta(days=1))


async def _renew(tx: Tx, data: Input) -> None:
    await tx.step("carrier.run", Program())
    await tx.sleep(timedelta(seconds=1))
    for _ in range(2):
        tx.after_commit("carrier.receipt", Receipt(transaction="", holds=[]))
    if not data.number:
        tx.start("renew", Input(number=1), key="next")


async def _delegate(tx: Tx, data: Input) -> None:
    tx.start("renew", Input(number=1), key=f"renew/{data.number}")


@cache
def _app(migrations: int) -> App:
    services = [Machine("desk", migrations), Carrier()]
    same = {"input": Input, "services": services, "example": lambda number: {"number": number}}
    functions = {"count": _count, "wait": _wait, "renew": _renew}
    flows = [Flow(name=name, run=run, **same) for name, run in functions.items()]
    return App(services, [*flows, Flow(name="delegate", run=_delegate, **same | {"services": []})])


class Migrating(Workload):
    def migrated(self, migrations: int) -> App:
        return _app(migrations)


def assert_found(bug, flow: str, options: dict, sign: str) -> None:
    simulator = Simulator(Migrating(_app(0), flow))
    find_bug(bug, lambda seed: simulator.run(seed, Options(**options)), sign)


original_try = MigrationTrials._try
original_replace_state = Migrator._replace_state


def _try_once(self, trial):
    if trial.service.name not in self._notes:
        original_try(self, trial)


def _record_first(self, pending, held):
    original_replace_state(self, (), held)
    original_replace_state(self, pending, held)


def _ignore_progress(_log, ids):
    return dict.fromkeys(ids, NO_PROGRESS)


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "sign"),
    [
        (FlowReplay, "_replay", lambda _: None, "a reload is accepted"),
        (release_check, "progress_of", _ignore_progress, "a reload is accepted"),
        (CheckedLog, "is_switching", lambda *_: False, "a reload is accepted"),
        (Gate, "close", lambda _: None, "after a reload's last check"),
        (Handover, "_clean_up", lambda _: None, "holds requests after a handover"),
    ],
)
def test_a_bug_in_the_handover_is_found(owner, name, wrong, sign) -> None:
    assert_found(patch.object(owner, name, wrong), "wait", CHANGE, sign)


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "flaw", "sign"),
    [
        (MigrationTrials, "_try", _try_once, "entries", "has passed its trial"),
        (
            Migrator,
            "_replace_state",
            _record_first,
            "service",
            "records a migration that has failed",
        ),
    ],
)
def test_a_bug_around_a_failing_migration_is_found(owner, name, wrong, flaw, sign) -> None:
    assert_found(
        patch.object(owner, name, wrong), "count", MIGRATION | {"bad_migration": flaw}, sign
    )


def _cancel(work):
    return loss_advice.if_cancelled(work) or loss_advice.if_not_served(work)


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "sign"),
    [
        (loss_advice, "if_served", _cancel, "is voided"),
        (loss_advice, "trusted_ms", lambda _: 3 * DAY_MS, "twice, although"),
        (LastLoss, "is_in_doubt", lambda *_: False, "twice, although"),
    ],
)
def test_a_bug_after_a_restore_is_found(owner, name, wrong, sign) -> None:
    assert_found(patch.object(owner, name, wrong), "renew", RESTORE, sign)


@pytest.mark.parametrize(("flow", "shards"), [("renew", 1), ("delegate", 2)])
def test_a_repeat_of_a_listed_order_that_runs_is_found(flow, shards) -> None:
    bug = patch.object(LostOrders, "is_listed", lambda *_: False)
    options = {"restore_after_ms": 1_000, "shards": shards, "transactions": 3, "spread_ms": 3_000}
    assert_found(bug, flow, RESTORE | options, "is sent again unchecked")


def test_a_child_whose_keys_change_in_a_restore_is_found() -> None:
    identities = (f"{number:032x}" for number in range(1 << 32))
    bug = patch.object(repeats, "keyed_identity", lambda *_: next(identities))
    assert_found(bug, "renew", RESTORE | {"restore_after_ms": 60_000}, "/next run is charged twice")
