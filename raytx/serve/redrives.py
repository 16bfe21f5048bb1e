"""The HTTP API's redrive of one transaction."""

import asyncio
from http import HTTPStatus

from starlette.requests import Request

from raytx.admin.action_results import ActionStatus
from raytx.admin.operator import Operator
from raytx.client.client import Client
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError, invalid_input
from raytx.orchestrator.wire.ids import is_id
from raytx.serve import requests
from raytx.serve.documents import Redriven, RequestError
from raytx.serve.tokens import Caller

# These refusals pass by themselves, or when an operator resumes the flow.
_PASSING = (ErrorCode.PAUSED, ErrorCode.DRAINING, ErrorCode.UNAVAILABLE, ErrorCode.DISK_FULL)


def operator_of(caller: Caller) -> str:
    """Return the token's name. A caller without one has every other right, but not this one."""
    if caller.token is None:
        problem = "a redrive needs a named token with the right `redrive`"
        raise RequestError(HTTPStatus.FORBIDDEN, problem, "Authorization", ErrorCode.FORBIDDEN)
    return caller.token.name


async def redrive(client: Client, request: Request, who: str, timeout_s: float) -> Redriven:
    reason, include = requests.redrive_of(request)
    # An operator may also give a key, but the caller's right was checked for an id.
    transaction = request.path_params["transaction"]
    if not is_id(transaction):
        raise invalid_input("transaction: must be an id of 32 hexadecimal digits", "transaction")
    (result,) = await asyncio.to_thread(
        Operator(client, timeout_s).redrive, [transaction], who=who, reason=reason, include=include
    )
    if result.done is ActionStatus.DONE:
        return Redriven(transaction=result.redriven_as, redrive_of=result.transaction)
    if result.done is ActionStatus.UNKNOWN:
        raise IndefiniteError(ErrorCode.UNREACHABLE, f"{result.message}: it is safe to repeat")
    if result.code == ErrorCode.UNKNOWN:
        raise DefiniteError(result.code, result.message)
    status = HTTPStatus.SERVICE_UNAVAILABLE if result.code in _PASSING else HTTPStatus.CONFLICT
    raise RequestError(status, result.message, code=result.code)
