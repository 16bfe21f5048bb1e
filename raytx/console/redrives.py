"""The pages of a redrive: a dry run that asks for confirmation, and the result."""

import itertools
import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from starlette.datastructures import QueryParams
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from raytx.admin.action_results import ActionStatus
from raytx.admin.operator import Selection
from raytx.admin.redrive import READERS_WARNING, RedriveResult, ResultGroup, grouped
from raytx.console.pages import Site, describe_error, operator_of, reason_of
from raytx.console.queries import Filters, action_filters_of
from raytx.console.security import NAME_DEFAULT, RequestRefused
from raytx.errors import ErrorCode, RaytxError, invalid_input
from raytx.orchestrator.core.policy.redrive_rules import CAUTIONS, check_include
from raytx.wire.ids import ID_LENGTH, is_id

RESULTS_MAX: Final = 100
_NUMBER: Final = re.compile(r"[0-9]{1,18}")


class RedriveForm(NamedTuple):
    """A requested redrive, of either some ids or all that match the filters."""

    ids: Sequence[str]
    filters: Filters | None
    include: Sequence[str]

    @classmethod
    def read(cls, fields: QueryParams) -> RedriveForm:
        ids = fields.getlist("id")
        include = fields.getlist("include")
        if (problem := check_include(include)) is not None:
            raise invalid_input(problem, "include")
        if not ids:
            return cls((), action_filters_of(fields), include)
        if not all(map(is_id, ids)):
            raise invalid_input("id: the id of a transaction has 32 hexadecimal digits")
        return cls(ids, None, include)

    @property
    def fields(self) -> list[tuple[str, str]]:
        """The form fields that name the selection."""
        if self.filters is None:
            return [("id", txn) for txn in self.ids]
        given = self.filters._replace(limit=0)._asdict()
        return [(name, value) for name, value in given.items() if value]

    @property
    def origin(self) -> str:
        """The address of the page that shows the selection."""
        if self.filters is not None:
            return f"/transactions?{self.filters.address(after='')}"
        is_single = len(self.ids) == 1
        return f"/transactions/{self.ids[0]}" if is_single else "/transactions?state=aborted"


class RedrivePages:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._results: dict[str, list[ResultGroup]] = {}
        self._numbers = itertools.count(1)

    def ask(self, request: Request) -> Response:
        return self._confirmation(request, RedriveForm.read(request.query_params))

    def ask_again(self, request: Request, problem: str, status: int) -> Response:
        form = RedriveForm.read(request.state.form)
        return self._confirmation(request, form, problem=problem, status=status)

    def act(self, request: Request) -> Response:
        """Redrive, and redirect to the result, so that a reload does not repeat the action."""
        form = RedriveForm.read(request.state.form)
        if "check" in request.state.form:
            return self._check_again(request)
        try:
            who = operator_of(request)
            reason = reason_of(request)
            self._check_count(form, request.state.form.get("seen_count", ""), who)
            results = self._redrive(form, who=who, reason=reason)
        except RaytxError as error:
            status = 400 if error.code == ErrorCode.INVALID_INPUT else 409
            return self.ask_again(request, describe_error(error), status)
        groups = grouped([*results, *self._redriven_meanwhile(request, form, results)])
        number = next(self._numbers)
        self._results[str(number)] = groups
        self._results.pop(str(number - RESULTS_MAX), None)
        return RedirectResponse(f"/acts/redrives/{number}", 303)

    def result(self, request: Request) -> Response:
        if (groups := self._results.get(request.path_params["number"])) is None:
            raise RequestRefused(
                404, "This result has expired.", "The Actions page lists every action."
            )
        return self._render(request, 200, groups, ActionStatus.DONE, form=None, problem="")

    def _check_count(self, form: RedriveForm, seen: str, who: str) -> None:
        """The form excludes newer transactions, but an older one may have aborted meanwhile."""
        if form.filters is None or not _NUMBER.fullmatch(seen):
            return
        if len(self._redrive(form, who=who, dry_run=True)) > int(seen):
            raise invalid_input("more transactions match now, so check them and confirm again")

    def _check_again(self, request: Request) -> Response:
        """Repeat the dry run with the ticked cautions, and keep the reason."""
        typed = request.state.form.multi_items()
        kept = [(name, value) for name, value in typed if name not in ("after", "seen_act")]
        request.state.form = QueryParams(kept)
        return self._confirmation(request, RedriveForm.read(request.state.form))

    def _redriven_meanwhile(
        self, request: Request, form: RedriveForm, results: list[RedriveResult]
    ) -> list[RedriveResult]:
        """Find what a first click, or a colleague, has redriven since the form was shown."""
        seen = request.state.form.get("seen_act", "")
        if form.filters is None or not _NUMBER.fullmatch(seen):
            return []
        known = {result.transaction for result in results}
        found = self._site.queries.redriven_after(form.filters, int(seen))
        return [result for result in found if result.transaction not in known]

    def _confirmation(
        self, request: Request, form: RedriveForm, *, problem: str = "", status: int = 200
    ) -> Response:
        typed = request.state.form
        seen_act = typed.get("seen_act") or self._site.queries.newest_act()
        planned = []
        try:
            if self._site.can_act:
                planned = self._redrive(form, who=request.state.user or NAME_DEFAULT, dry_run=True)
        except RaytxError:
            # An error page would lose what the operator has typed.
            if not typed:
                raise
        # The confirmation must not cover transactions that begin after it was first shown.
        newest = max((result.transaction for result in planned), default="0")
        return self._render(
            request,
            status,
            grouped(planned),
            ActionStatus.DRY_RUN,
            form=form,
            before=typed.get("after") or f"{int(newest, 16) + 1:0{ID_LENGTH}x}",
            seen_act=seen_act,
            problem=problem,
            cautions=CAUTIONS,
            warning=READERS_WARNING,
        )

    def _render(
        self,
        request: Request,
        status: int,
        groups: list[ResultGroup],
        success: ActionStatus,
        **values: Any,
    ) -> Response:
        allowed = sum(group.size for group in groups if group.example.done is success)
        counts = {"allowed": allowed, "total": sum(group.size for group in groups)}
        return self._site.render(request, "redrive.html", status, groups=groups, **counts, **values)

    def _redrive(self, form: RedriveForm, **options: Any) -> list[RedriveResult]:
        selection: Selection = form.filters.query(1) if form.filters else list(form.ids)
        arguments = {"transactions": selection, "include": form.include, **options}
        results = self._site.connection.request("redrive", arguments)
        return msgspec.convert(results, list[RedriveResult])
