"""Stops a repeated flow before it pays on another branch than its lost run has.

A step that the finding does not name may still be on the lost run's path, as a declined card or a
call that moves no money is. So a flow is stopped only if it seems to have left that path. Any flow
that is not stopped here is checked again before it commits.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property

from raytx.definitions.asked import FlowStep
from raytx.definitions.definition import Definition
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.flows.trial_paths import TrialPath, TrialPaths
from raytx.orchestrator.core.flows.what_if import is_certain
from raytx.orchestrator.core.policy import loss_rules
from raytx.orchestrator.core.policy.served_steps import fits
from raytx.orchestrator.core.policy.verdicts import ParkOrder
from raytx.orchestrator.core.state.transaction import Transaction


class LostBranches:
    """Checks the steps of a flow's next stage.

    Args:
        provider_calls: the service and operation of everything that may pay.
        unseen: the served steps that the flow has not reached, even with that stage.
    """

    def __init__(
        self,
        txn: Transaction,
        call: CoreCall,
        flows: Mapping[str, Definition],
        provider_calls: Collection[tuple[str, str]],
        unseen: Collection[str],
    ) -> None:
        assert txn.definition is not None
        self._txn = txn
        self._call = call
        self._flows = flows
        self._provider_calls = provider_calls
        self._unseen = unseen
        self._own_calls = set(txn.definition.operations()).intersection(provider_calls)

    def harm_of(self, step: FlowStep) -> ParkOrder | None:
        lost_run = self._txn.lost_run
        if (step.service, step.operation) not in self._provider_calls:
            return None
        if step.name in lost_run.served:
            rival = self._rival_of(step)
            return loss_rules.on_ambiguous_reference([step.name, rival]) if rival else None
        if self._unseen and not lost_run.has_unpaid_record(step.service, step.name):
            missed = self._missed_after(step)
            return loss_rules.on_other_branch(step.name, missed) if missed else None
        return None

    @cached_property
    def _paths(self) -> TrialPaths:
        return TrialPaths(self._txn, self._call, self._flows)

    def _rival_of(self, step: FlowStep) -> str:
        """Look on other branches for a longer name that fits the same reference as this step."""
        texts = [text for text in self._txn.lost_run.open_texts if fits(step.name, text)]
        if not texts or step.name in texts:
            return ""
        rivals = (
            name
            for path in self._paths.with_other_events(_words_in(texts))
            if step.name not in path.steps
            for name in sorted(path.steps)
            if len(name) > len(step.name) and any(fits(name, text) for text in texts)
        )
        return next(rivals, "")

    def _missed_after(self, step: FlowStep) -> str:
        """Name a served step in whose place this one would pay; "" if none seems to be."""
        ahead = self._paths.ahead()
        if self._is_served(ahead) or self._is_served(self._paths.ahead(refused=step.name)):
            return ""
        missed = sorted(set(self._unseen) - self._reached_on(ahead))
        same = [name for name in missed if self._providers_of(name) == {step.service}]
        if not same:
            return min(missed) if ahead.commits and self._has_served_branch(step) else ""
        if self._is_on_lost_path(step):
            return ""
        # An export need not list the calls of another operation, such as one that saves a card.
        others = {operation for _, operation in self._own_calls} - {step.operation}
        return next((name for name in same if ahead.commits or name not in others), "")

    def _is_served(self, path: TrialPath) -> bool:
        """A path that ends early cannot show all the served steps."""
        reached = self._reached_on(path)
        return reached.issuperset(self._unseen) if path.commits else bool(reached)

    def _reached_on(self, path: TrialPath) -> set[str]:
        texts = self._txn.lost_run.open_texts
        return {
            name
            for name in self._unseen
            if name in path.steps or (name in texts and any(fits(one, name) for one in path.steps))
        }

    def _providers_of(self, served: str) -> set[str]:
        """An answer by hand does not say which of the flow's providers has served a step."""
        recorded = self._txn.lost_run.recorded
        services = {service for service, text in recorded if text.startswith(served)}
        return services or {service for service, _ in self._own_calls}

    def _has_served_branch(self, step: FlowStep) -> bool:
        paths = self._paths.with_other_events(_words_in(self._unseen))
        return any(step.name not in path.steps and self._is_served(path) for path in paths)

    def _is_on_lost_path(self, step: FlowStep) -> bool:
        """Whether the flow has come this far on nothing that its lost run may have lacked."""
        if self._txn.begun.may_have_new_input or self._paths.has_new_events:
            return False
        return is_certain(self._txn, step, self._call, self._flows)


def _words_in(names: Collection[str]) -> set[str]:
    """A flow may name a step after a text in its event."""
    return {word for name in names for word in (name, *name.split("_"))}
