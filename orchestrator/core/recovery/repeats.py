"""Decides which new work may run after a loss of commits; see `lost_requests`."""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow, flows_run_by
from raytx.orchestrator.core.policy import lost_requests
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptChecks
from raytx.wire.batches import BATCH_FLOW
from raytx.wire.identities import caller_identity, keyed_identity
from raytx.wire.ids import epoch_of
from raytx.wire.log_messages import Pauses
from raytx.wire.messages import Parent, Redrive, SubmitRequest, Tick
from raytx.wire.records import Begun
from raytx.wire.step_names import OWN_SERVICE


class Repeats:
    """The shell sets the public attributes from the `TakeReply`."""

    def __init__(self, receipts: ReceiptChecks, flows: Iterable[Definition]) -> None:
        self.loss_epoch = 0
        self.deployment = ""
        self.is_hold_in_force = False
        self._receipts = receipts
        self._with_providers = {
            (flow.name, flow.version)
            for flow in flows
            if _calls_providers(flow, receipts.provider_calls)
        }

    @property
    def holds_sales(self) -> bool:
        return self.is_hold_in_force and bool(self._with_providers)

    def learn(self, pauses: Pauses) -> None:
        """End the hold if sales have been resumed, or the loss has been closed."""
        if pauses.sales_resumed_ms >= self._receipts.loss_ms:
            self.is_hold_in_force = False

    def is_held(self, request: SubmitRequest, flow: Definition | None) -> bool:
        """Whether a submit must be refused for now, unless the log knows its key."""
        if not self.is_hold_in_force or request.origin or request.called_by or flow is None:
            return False
        return self._has_providers(flow)

    def may_reach_providers(self, flow: Definition) -> bool:
        """A flow does not declare the work that it starts, so that may be any of the app's."""
        return bool(self._with_providers) if flow.is_flow else self._has_providers(flow)

    def may_be_doubted(self, begun: Begun) -> bool:
        """Whether the log may answer that a caller's new transaction is in doubt."""
        return self._receipts.loss_ms > 0 and begun.may_reach_providers

    def identity_of(self, request: SubmitRequest, fingerprint: bytes) -> str:
        """Return the `Begun.caller_identity` of a new transaction."""
        if request.origin or request.called_by:
            return ""
        return caller_identity(self.deployment, request.key, fingerprint)

    def origin_of(self, request: SubmitRequest) -> Parent | Tick | Redrive | None:
        """Identify a child by its key, in a form that no restore changes."""
        origin = request.origin
        if not (isinstance(origin, Parent) and origin.identity) or request.flow == BATCH_FLOW:
            return origin
        has_id = origin.receipt_name or origin.transaction in request.key
        key = origin.lasting_key if has_id else request.key
        if not key:
            return origin
        identity = keyed_identity(origin.identity, self.deployment, key)
        return replace(origin, identity=identity, former_identity=origin.identity)

    def awaits_close(self, begun: Begun) -> bool:
        return lost_requests.awaits_close(begun, self._receipts.loss_ms)

    def is_harmless(self, begun: Begun, flow: Definition | None) -> bool:
        """Whether new work in doubt may run unchecked, because it calls no provider itself.

        Its own databases recognise it by its key. A later loss makes it an order like any other.
        """
        if flow is None or not (begun.is_resubmitted or self.awaits_close(begun)):
            return False
        is_after_loss = epoch_of(begun.transaction) >= self.loss_epoch
        return is_after_loss and not self._has_providers(flow)

    def _has_providers(self, flow: Definition) -> bool:
        return (flow.name, flow.version) in self._with_providers


def _calls_providers(flow: Definition, provider_calls: Collection[tuple[str, str]]) -> bool:
    """Whether a flow or one of its subflows has a step that no receipt keeps from running twice."""
    services = flow.services if isinstance(flow, Flow) else ()
    subflows = {service.name: flows for service in services if (flows := flows_run_by(service))}
    if any(_calls_providers(one, provider_calls) for flows in subflows.values() for one in flows):
        return True
    return any(
        performs or (service, operation) in provider_calls
        for (service, operation), performs in flow.operations().items()
        if service != OWN_SERVICE and service not in subflows
    )
