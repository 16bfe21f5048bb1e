"""`GET /v1/changes`: one page of the change feed."""

import asyncio
import time
from collections.abc import Callable

from starlette.requests import ClientDisconnect, Request

from raytx.client.changes import POLL_S, read_page, start_of
from raytx.client.json_forms import json_commit
from raytx.deploy.connection.attachment import Deployment
from raytx.orchestrator.transaction_log.positions import FeedPosition
from raytx.serve import requests
from raytx.serve.documents import ChangeDocument, ChangePage
from raytx.serve.tokens import Caller


async def change_page(
    deployment: Deployment, request: Request, caller: Caller, is_ending: Callable[[], bool]
) -> ChangePage:
    """Return the next changes of the flows that the caller may follow, waiting for one if asked."""
    caller.require_any("changes")
    after, limit = requests.changes_of(request)
    until_s = time.monotonic() + requests.wait_of(request, 0)
    position = await asyncio.to_thread(start_of, deployment.place, after)
    app = deployment.app
    styles = deployment.record.json_styles

    def read(start: FeedPosition | None) -> tuple[list[ChangeDocument], FeedPosition, bool]:
        page = read_page(deployment.place, start, limit)
        allowed = (commit for commit in page.commits if caller.has("changes", commit.begun.flow))
        changes = [ChangeDocument(**json_commit(app, commit, styles)) for commit in allowed]
        return changes, page.position, page.has_more

    hang_up = asyncio.create_task(_until_disconnected(request))
    try:
        while not hang_up.done():
            changes, position, has_more = await asyncio.to_thread(read, position)
            if changes or is_ending() or time.monotonic() >= until_s:
                return ChangePage(changes=changes, position=str(position), more=has_more)
            await asyncio.sleep(0 if has_more else POLL_S)
    finally:
        hang_up.cancel()
    raise ClientDisconnect


async def _until_disconnected(request: Request) -> None:
    # `Request.is_disconnected` sees nothing behind middleware that wraps `receive`.
    while (await request.receive())["type"] != "http.disconnect":  # noqa: ASYNC110 - it skips the body
        await asyncio.sleep(0)
