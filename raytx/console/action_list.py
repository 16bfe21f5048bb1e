"""The page that lists the operator actions, or the transactions of one of them."""

import re
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from raytx.admin.act_groups import NEWEST, grouped_acts, members_of
from raytx.admin.deployed import open_log
from raytx.console.pages import Site
from raytx.errors import invalid_input

ROWS_MAX: Final = 50
_NUMBER: Final = re.compile(r"[0-9]{1,18}")


def action_list_page(site: Site, request: Request) -> Response:
    """The parameter `group` has the number of a group's oldest record."""
    before = _number_in(request, "before")
    group = _number_in(request, "group")
    with open_log(site.queries.place) as log:
        if group:
            page = members_of(log, group, ROWS_MAX, before or group + 1)
        else:
            page = grouped_acts(log, ROWS_MAX, before or NEWEST)
        pauses = log.pauses().paused
    named = [txn for one in page.groups for txn in (*one.examples, *one.batches)]
    return site.render(
        request,
        "acts.html",
        page=page,
        group=group,
        is_first=not (before or group),
        known=site.queries.summaries(named),
        pauses=pauses,
    )


def _number_in(request: Request, name: str) -> int:
    text = request.query_params.get(name, "0")
    if not _NUMBER.fullmatch(text):
        raise invalid_input(f"{name}: enter the number of an action")
    return int(text)
