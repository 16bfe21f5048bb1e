"""Settles and audits a deployment after a loss, and collects what decides the next step."""

from typing import NamedTuple

from raytx.admin.audit.auditor import AuditReport, audit
from raytx.admin.data.reconcile import Reconciliation
from raytx.application.app import App
from raytx.definitions.kept_keys import call_limits_of_providers
from raytx.deploy.databases.settle import Fate, SettledVote, Settlement, settle
from raytx.errors import RaytxError
from raytx.orchestrator.core.policy.loss_rules import calls_end_ms
from raytx.orchestrator.transaction_log.lost_orders import are_sales_held
from raytx.storage.place import Place, lost_period


class LossStatus(NamedTuple):
    """`audit` is None if the app cannot be imported, or if `audit_problem` has prevented it."""

    found: Reconciliation
    settlement: Settlement
    audit: AuditReport | None
    audit_problem: str
    providers: list[str]
    is_running: bool
    are_sales_held: bool
    # How early the providers' exports may be made.
    calls_end_ms: int

    @property
    def unowned_votes(self) -> list[SettledVote]:
        """The votes in doubt that no answer for a listed transaction will finish."""
        listed = {work.transaction for work in (*self.found.parked, *self.found.sleeping)}
        votes = (vote for vote in self.settlement.votes if vote.fate is Fate.IN_DOUBT)
        return [vote for vote in votes if vote.transaction not in listed]

    @property
    def first_call_ms(self) -> int:
        """When the providers' exports must begin."""
        works = (*self.found.parked, *self.found.sleeping)
        starts = [loss.kept_ms for loss in self.found.losses]
        return min((*starts, *(work.first_call_ms for work in works if work.providers)), default=0)


def is_running(place: Place) -> bool:
    running = place.running()
    return running is not None and not running.all_settings.get("paused")


def settle_after_loss(place: Place, app: App | None, *, dry_run: bool = False) -> Settlement:
    """Finish the votes whose fate is certain.

    A stopped deployment is only read, because settling it would abort its undecided flows.
    """
    if app is None or not app.databases:
        return Settlement([], {})
    may_finish = is_running(place) and place.open_losses() and not dry_run
    try:
        return settle(place, app, {}, dry_run=not may_finish)
    except RaytxError as error:
        return Settlement([], {"": error.message})


def loss_status(
    place: Place, app: App | None, found: Reconciliation, settlement: Settlement
) -> LossStatus:
    """Run the audit. A database that is down must not hide the rest of the report."""
    report = None
    problem = ""
    try:
        report = audit(place.path, app) if app else None
    except RaytxError as error:
        problem = error.message
    limits = call_limits_of_providers(app.services) if app else {}
    providers = sorted(limits)
    is_held = are_sales_held(place) and (app is None or bool(providers))
    end_ms = calls_end_ms(lost_period(found.losses).until_ms, max(limits.values(), default=0))
    return LossStatus(
        found, settlement, report, problem, providers, is_running(place), is_held, end_ms
    )
