"""`raytx query`: read a service's committed state and holds."""

import json
from typing import TYPE_CHECKING, Annotated, Any

import typer
from pydantic import ValidationError

from raytx.orchestrator.cli.options import DATA_DEFAULT, SECONDS_MAX, Data, Json
from raytx.orchestrator.cli.output import print_result, report_errors
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.user_code import fresh_context
from raytx.orchestrator.values.codec import describe, encoded_reader
from raytx.orchestrator.values.json_documents import exact_input, has_exact_numbers, read_document

if TYPE_CHECKING:
    from raytx.actors.runtime.query import Query


def query(
    service: Annotated[str, typer.Argument(metavar="SERVICE", help="Name of the service.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the query.")],
    request: Annotated[str, typer.Argument(metavar="JSON", help="The request, an object.")] = "{}",
    *,
    data: Data = DATA_DEFAULT,
    timeout: Annotated[
        float, typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to wait for the answer.")
    ] = 10.0,
    as_json: Json = False,
) -> None:
    """Run a query at a service and print the answer.

    Example: raytx query payment balance '{"account": "13047"}'
    """
    with report_errors(as_json=as_json):
        given = _parse(request)
        from raytx.orchestrator.client.client import Client  # noqa: PLC0415 - slow to import
        from raytx.orchestrator.client.json_results import json_value, query_of  # noqa: PLC0415
        from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

        with Client(attach(data)) as client:
            # The client or the service reports an unknown query
            known = query_of(client.deployment.app, service, name)
            if known is not None and has_exact_numbers(given):
                given = _read_request(known, given)
            answer = client.query(service, name, given, timeout_s=timeout).answer()
        shown = json_value([known.answer] if known else [], answer, redacted=True)
        print_result(shown, json.dumps(shown, indent=2, ensure_ascii=False), as_json=as_json)


def _read_request(known: "Query", request: dict[str, Any]) -> Any:
    """Read the request here, since plain data would carry its numbers as floats."""
    read = encoded_reader(known.request)
    try:
        exact = fresh_context().run(exact_input, known.request, request, read)
        return fresh_context().run(read, exact)
    except ValidationError as error:
        raise DefiniteError(ErrorCode.INVALID_INPUT, f"{known.name}: {describe(error)}") from None


def _parse(text: str) -> Any:
    try:
        found = read_document(text.encode(errors="surrogateescape"))
    except DefiniteError as error:
        raise DefiniteError(error.code, f"JSON: {error.message}") from None
    if not isinstance(found, dict):
        example = json.dumps({"account": "13047"})
        raise DefiniteError(ErrorCode.INVALID_INPUT, f"JSON: write an object, such as '{example}'")
    return found
