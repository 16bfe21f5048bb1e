"""The pages of a redrive: a dry run that asks for confirmation, and the result."""

import itertools
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from starlette.datastructures import QueryParams
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from raytx.admin.action_results import ActionStatus
from raytx.admin.operator import Selection
from raytx.admin.redrive import READERS_WARNING, RedriveResult, ResultGroup, grouped
from raytx.console.pages import Site
from raytx.console.queries import Filters, action_filters_of
from raytx.console.security import NAME_DEFAULT, RequestRefused
from raytx.orchestrator.core.policy.redrive_rules import CAUTIONS, check_include
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.wire.ids import ID_LENGTH, is_id

REASON_LENGTH_MAX: Final = 500
RESULTS_MAX: Final = 100


class RedriveForm(NamedTuple):
    """A requested redrive, of either some ids or all that match the filters."""

    ids: Sequence[str]
    filters: Filters | None
    include: Sequence[str]

    @classmethod
    def read(cls, fields: QueryParams) -> "RedriveForm":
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


class RedrivePages:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._results: dict[str, list[ResultGroup]] = {}
        self._numbers = itertools.count(1)

    def ask(self, request: Request) -> Response:
        return self._confirmation(request, RedriveForm.read(request.query_params))

    def act(self, request: Request) -> Response:
        """Redrive, and redirect to the result, so that a reload does not repeat the action."""
        form = RedriveForm.read(request.state.form)
        reason = " ".join(request.state.form.get("reason", "").split())
        if not reason or len(reason) > REASON_LENGTH_MAX or not reason.isprintable():
            problem = f"Enter a reason of 1 to {REASON_LENGTH_MAX} printable characters."
            return self._confirmation(request, form, reason=reason, problem=problem)
        groups = grouped(self._redrive(request, form, reason=reason))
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

    def _confirmation(
        self, request: Request, form: RedriveForm, *, reason: str = "", problem: str = ""
    ) -> Response:
        planned = self._redrive(request, form, dry_run=True) if self._site.can_act else []
        # The confirmation must not cover transactions that begin after it was shown.
        newest = max((result.transaction for result in planned), default="0")
        return self._render(
            request,
            400 if problem else 200,
            grouped(planned),
            ActionStatus.DRY_RUN,
            form=form,
            before=f"{int(newest, 16) + 1:0{ID_LENGTH}x}",
            reason=reason,
            problem=problem,
            reason_max=REASON_LENGTH_MAX,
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

    def _redrive(self, request: Request, form: RedriveForm, **options: Any) -> list[RedriveResult]:
        selection: Selection = form.filters.query(1) if form.filters else list(form.ids)
        who = request.state.user or NAME_DEFAULT
        arguments = {"transactions": selection, "who": who, "include": form.include, **options}
        results = self._site.connection.request("redrive", arguments)
        return msgspec.convert(results, list[RedriveResult])
