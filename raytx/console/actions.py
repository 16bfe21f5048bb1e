"""Operator actions: a confirmation page that asks for a reason, and a page with the result.

An action is offered only while the deployment is running, and only for transactions whose state
allows it. The shard checks the state again when the action arrives.
"""

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple, Self
from urllib.parse import urlencode

from starlette.datastructures import QueryParams
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from raytx.admin.timeline.history import Timeline
from raytx.admin.timeline.pivots import result_model_of
from raytx.client.conversions import conversions_in
from raytx.console.pages import Site, describe_error, operator_of, reason_of
from raytx.console.queries import ACTION_STATES, BULK_ACTIONS, action_filters_of
from raytx.console.schemas import expected_in, schema_of, skeleton_of
from raytx.console.security import RequestRefused
from raytx.errors import ErrorCode, RaytxError, invalid_input
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.values.json_documents import parse_json
from raytx.wire.batches import BATCH_FLOW
from raytx.wire.ids import is_id

# The maximum number of transactions in one action.
TRANSACTIONS_MAX = 500
NAME_LENGTH_MAX = 128
RESULTS_MAX = 100
CHILDREN_LISTED_MAX = 100
# A longer number is not parsed, because `int` raises an error for thousands of digits.
_NUMBER_DIGITS_MAX = 127
_ATTEMPT_DIGITS_MAX = 9
_PAUSES = ("pause", "resume")
NAMES = (*ACTION_STATES, *_PAUSES)


class ConsoleAction(NamedTuple):
    """A requested operator action that has not been confirmed yet."""

    name: str
    transactions: tuple[str, ...] = ()
    step: str = ""
    flow: str = ""
    service: str = ""
    # See `Operator.retry`.
    served: tuple[str, ...] | None = None
    # Whether this resolve or cancel concerns a flow's awaited `perform_` step.
    is_for_pivot: bool = False
    # The JSON of that step's result.
    result: str = ""
    # Whether this cancel concerns the open children of a batch.
    is_for_batch: bool = False
    # The attempt of `step` that the operator has seen, if its key may be forgotten.
    attempt: int = 0

    @property
    def verb(self) -> str:
        """The action in words that say what it does."""
        if self.name == "retry" and self.attempt:
            return "Send again"
        if self.name != "resolve":
            return self.name.capitalize()
        if not self.step:
            return "Abort without undoing"
        return "Record the result" if self.is_for_pivot else "Mark as done"

    @property
    def title(self) -> str:
        if self.name in _PAUSES:
            return f"{self.verb} {f'flow {self.flow}' if self.flow else f'service {self.service}'}"
        count = len(self.transactions)
        target = self.transactions[0] if count == 1 else f"{count} transactions"
        if self.is_for_batch:
            return f"Cancel the open children of batch {target}"
        if self.name == "resolve" or (self.name == "retry" and self.attempt):
            return f"{self.verb}: {f'step {self.step} of ' if self.step else ''}{target}"
        return f"{self.verb} {target}"

    def button(self, count: int, *, is_batch: bool) -> str:
        """Name the button that confirms the action, for `count` possible transactions."""
        if not self.transactions:
            return self.title
        if count > 1:
            return f"{self.verb} {count} transactions"
        if self.name != "cancel":
            return self.verb
        # A button named just "Cancel" would seem to close the form.
        if self.is_for_batch:
            return "Cancel the open children"
        return "Cancel the batch" if is_batch else "Cancel the transaction"

    @property
    def is_unserved_call(self) -> bool:
        """Whether the operator must confirm that the provider has no record of `attempt`."""
        return bool(self.attempt) and self.name != "resolve"

    def for_present_state(self, found: Timeline) -> Self:
        """Choose the form that fits the transaction, but keep an attempt that is already named."""
        calls = [call for call in found.unanswered_calls if self.step in ("", call.step)]
        if self.name == "retry" and calls and (self.step or not found.awaits_loss):
            return self._replace(step=calls[0].step, attempt=self.attempt or calls[0].attempt)
        if self.name == "resolve" and calls:
            return self._replace(attempt=self.attempt or calls[0].attempt)
        if self.name == "cancel" and found.protected_by and not self.is_for_batch:
            attempt = self.attempt or next((call.attempt for call in calls if call.is_awaited), 0)
            step = self.step or found.unanswered_step
            return self._replace(is_for_pivot=True, step=step, attempt=attempt)
        return self

    def steps_under_way(self, found: Timeline) -> list[str]:
        return [step for step in found.under_way if self.step in ("", step)]

    def address(self) -> str:
        """The address of this form, which always shows the same attempt of the same step."""
        fields = {"act": self.name, "id": self.transactions[0], "step": self.step}
        pivot = {"pivot": "yes"} if self.is_for_pivot else {}
        return f"/acts/new?{urlencode(fields | pivot)}&attempt={self.attempt}"

    def arguments(self, who: str, reason: str) -> dict[str, Any]:
        recorded = {"who": who, "reason": reason}
        if self.name == "resolve":
            has_result = self.is_for_pivot and self.step
            found = {"result": parse_json(self.result, "result")} if has_result else {}
            step = self.step or None
            call = {"step": step, "attempt": self.attempt}
            return {"transaction": self.transactions[0], **call, **recorded, **found}
        if self.name in _PAUSES:
            return {"flow": self.flow or None, "service": self.service or None, **recorded}
        finding: dict[str, Any] = {"batch": True} if self.is_for_batch else {}
        if self.served is not None:
            finding = {"served": self.served} if self.name == "retry" else {"not_served": True}
        if self.served == () and self.attempt:
            finding |= {"step": self.step, "attempt": self.attempt}
        elif self.served == () and self.name == "retry":
            finding["looked_up"] = False
        elif self.served == ():
            # The form was shown before any call had ended, so it names none.
            finding["attempt"] = 0
        return {"transactions": list(self.transactions), **recorded, **finding}

    def leaves_out(self, one: TransactionSummary) -> bool:
        """Whether this is a plain retry, and the transaction needs a look at its provider."""
        codes = {step.code for step in one.parked_steps}
        is_plain_retry = self.name == "retry" and not self.attempt
        return (
            is_plain_retry and ErrorCode.KEY_FORGOTTEN in codes and ErrorCode.FAILOVER not in codes
        )

    def applies_to(self, one: TransactionSummary | None) -> bool:
        if one is not None and self.is_for_batch:
            return one.flow == BATCH_FLOW
        if one is not None and self.is_for_pivot:
            return one.state == "preparing"
        if one is None or one.state not in ACTION_STATES[self.name]:
            return False
        if self.leaves_out(one):
            return False
        if one.sleeping:
            # A sleeper is parked while its overdue wait needs an operator's answer.
            return self.name == "cancel" or (self.name == "retry" and one.parked)
        return self.name != "resolve" or any(self.step == it.step for it in one.parked_steps)


class ActionReport(NamedTuple):
    """The value that an action returned."""

    action: ConsoleAction
    who: str
    reason: str
    value: Any

    @property
    def transactions(self) -> list[dict[str, Any]]:
        found = self.value if isinstance(self.value, list) else [self.value]
        return [item for item in found if isinstance(item, dict)]

    @property
    def listed(self) -> list[dict[str, Any]]:
        """A batch may have 100,000 children, so only the first that need a look are listed."""
        if not self.action.is_for_batch:
            return self.transactions
        return [one for one in self.transactions if one["done"] != "done"][:CHILDREN_LISTED_MAX]

    @property
    def wrong_input(self) -> str:
        """Why the deployment has refused what the operator typed about one transaction, or ""."""
        is_typed = self.action.result or self.action.served
        wrong = [one for one in self.transactions if one["code"] == ErrorCode.INVALID_INPUT]
        return wrong[0]["message"] if is_typed and len(wrong) == len(self.transactions) == 1 else ""


class ActionPages:
    """The pages for operator actions."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._results: dict[int, ActionReport] = {}
        self._numbers = itertools.count(1)

    def ask(self, request: Request) -> Response:
        query = request.query_params
        name = query.get("act", "")
        ids = query.getlist("id")
        if not ids and "ticked" in query:
            return RedirectResponse("/parked?ticked=none", 303)
        if name not in BULK_ACTIONS or ids or not query.get("matching"):
            return self._confirmation(request, _action_of(query, ids), is_new=True)
        filters = action_filters_of(query)
        found = self._site.queries.matching(name, filters, TRANSACTIONS_MAX + 1)
        action = ConsoleAction(name, tuple(found[:TRANSACTIONS_MAX]))
        omits = name == "cancel" and self._site.queries.omits_sleepers(filters)
        sleepers = filters._replace(sleeping="yes").address(after="") if omits else ""
        return self._confirmation(
            request, action, more=len(found) > TRANSACTIONS_MAX, omitted=sleepers
        )

    def ask_again(self, request: Request, problem: str, status: int) -> Response:
        form: QueryParams = request.state.form
        action = _action_of(form, form.getlist("id"))
        return self._confirmation(request, action, problem=problem, status=status)

    def act(self, request: Request) -> Response:
        """Run an action and redirect to its result, so that a reload does not repeat the action."""
        form: QueryParams = request.state.form
        action = _action_of(form, form.getlist("id"))
        try:
            who = operator_of(request)
            reason = reason_of(request)
            _check_finding(action, form)
            self._check_result(action)
            value = self._site.connection.request(action.name, action.arguments(who, reason))
        except RaytxError as error:
            status = 400 if error.code == ErrorCode.INVALID_INPUT else 409
            return self.ask_again(request, describe_error(error), status)
        result = ActionReport(action, who, reason, value)
        if problem := result.wrong_input:
            return self.ask_again(request, describe_error(invalid_input(problem)), 400)
        number = next(self._numbers)
        self._results[number] = result
        self._results.pop(number - RESULTS_MAX, None)
        return RedirectResponse(f"/acts/results/{number}", 303)

    def result(self, request: Request) -> Response:
        text = request.path_params["number"]
        is_number = text.isdecimal() and len(text) <= _NUMBER_DIGITS_MAX
        found = self._results.get(int(text)) if is_number else None
        if found is None:
            raise RequestRefused(
                404, "This result has expired.", "The Actions page lists every action."
            )
        known = self._site.queries.summaries([one["transaction"] for one in found.listed])
        return self._site.render(request, "result.html", result=found, known=known)

    def _check_result(self, action: ConsoleAction) -> None:
        if not (action.name == "resolve" and action.is_for_pivot and action.step):
            return
        queries = self._site.queries
        document = parse_json(action.result, "result")
        step = queries.timeline(action.transactions[0]).step_named(action.step)
        model = result_model_of(queries.app, step)
        if model and (converted := conversions_in(model, document)):
            raise invalid_input(f"result: {converted[0].describe()}")

    def _confirmation(
        self,
        request: Request,
        action: ConsoleAction,
        *,
        problem: str = "",
        status: int = 200,
        more: bool = False,
        omitted: str = "",
        is_new: bool = False,
    ) -> Response:
        """`omitted` is the query string for the sleeping flows that the selection leaves out."""
        queries = self._site.queries
        known = queries.summaries(action.transactions)
        found = queries.timeline(*known) if len(known) == len(action.transactions) == 1 else None
        # A form that is shown again must still name the attempt that its operator has looked up.
        if found and is_new:
            action = action.for_present_state(found)
            if action.attempt and "attempt" not in request.query_params:
                # After Back, a browser restores the ticks of whatever form an address now has.
                return RedirectResponse(action.address(), 303)
        step = found.step_named(action.step) if found else None
        takes_result = action.name == "resolve" and action.is_for_pivot
        model = result_model_of(queries.app, step) if takes_result else None
        schema = schema_of(model) if model else {}
        possible = [
            transaction
            for transaction in action.transactions
            if action.applies_to(known.get(transaction))
        ]
        return self._site.render(
            request,
            "confirm.html",
            status,
            action=action,
            problem=problem,
            more=more,
            omitted=omitted,
            known=known,
            possible=possible,
            found=found,
            under_way=action.steps_under_way(found) if found else [],
            is_too_early=bool(found and action.is_for_pivot and queries.may_be_called(found)),
            left_out=[one for one in known.values() if action.leaves_out(one)],
            expected=expected_in(schema),
            skeleton=skeleton_of(schema) if schema else "",
            transactions_max=TRANSACTIONS_MAX,
            batch_flow=BATCH_FLOW,
        )


def _action_of(fields: QueryParams, ids: Sequence[str]) -> ConsoleAction:
    name = fields.get("act", "")
    texts = {field: fields.get(field, "") for field in ("step", "flow", "service")}
    for field, text in texts.items():
        if len(text) > NAME_LENGTH_MAX or not text.isprintable():
            raise invalid_input(f"{field}: enter at most {NAME_LENGTH_MAX} printable characters")
    if name not in NAMES:
        raise invalid_input(f"act: choose one of {', '.join(NAMES)}")
    if name in _PAUSES:
        if bool(texts["flow"]) == bool(texts["service"]):
            raise invalid_input(f"{name}: name either a flow or a service")
        return ConsoleAction(name, flow=texts["flow"], service=texts["service"])
    return _action_on(name, tuple(dict.fromkeys(ids)), texts["step"], fields)


def _action_on(
    name: str, transactions: tuple[str, ...], step: str, fields: QueryParams
) -> ConsoleAction:
    most = 1 if name == "resolve" else TRANSACTIONS_MAX
    if not transactions:
        raise invalid_input(
            f"{name}: no transaction was selected, or none of the selected ones is in a suitable "
            "state"
        )
    if len(transactions) > most:
        raise invalid_input(f"{name}: select at most {most} transactions at a time")
    if not all(map(is_id, transactions)):
        raise invalid_input("id: the id of a transaction has 32 hexadecimal digits")
    if fields.get("batch") and len(transactions) == 1 and name == "cancel":
        return ConsoleAction(name, transactions, is_for_batch=True)
    attempt = _attempt_in(fields) if len(transactions) == 1 else 0
    if fields.get("pivot") and len(transactions) == 1 and name != "retry":
        served = () if name == "cancel" and fields.get("not_served") else None
        action = ConsoleAction(name, transactions, step, served=served, attempt=attempt)
        return action._replace(is_for_pivot=True, result=fields.get("result", ""))
    if name == "resolve" and not step:
        raise invalid_input("resolve: name the step")
    if name == "retry":
        return ConsoleAction(name, transactions, step, served=_served(fields), attempt=attempt)
    if name == "resolve":
        return ConsoleAction(name, transactions, step, attempt=attempt)
    return ConsoleAction(name, transactions)


def _attempt_in(fields: QueryParams) -> int:
    text = fields.get("attempt", "0")
    if not text.isdecimal() or len(text) > _ATTEMPT_DIGITS_MAX:
        raise invalid_input("attempt: must be a whole number")
    return int(text)


def _served(fields: QueryParams) -> tuple[str, ...] | None:
    """Return the served steps: () if the form confirms none, and None if it does not say."""
    steps = tuple(fields.get("served", "").replace(",", " ").split())
    if steps:
        return steps
    return () if fields.get("not_served") else None


def _check_finding(action: ConsoleAction, fields: QueryParams) -> None:
    if action.is_unserved_call and action.served != ():
        raise invalid_input("Confirm first that the provider has no record of the call")
    if action.served and fields.get("not_served"):
        raise invalid_input("served: either name the served steps, or confirm that there are none")
