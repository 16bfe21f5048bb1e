"""`raytx query`: run a query at a service, or several as one snapshot."""

import json
from collections import Counter
from typing import Annotated, Any

import typer

from raytx.cli.options import DATA_DEFAULT, AnswerTimeout, Data, Json, open_client
from raytx.cli.output import EXIT_BAD, print_result
from raytx.client import json_forms
from raytx.definitions.definition import NAME
from raytx.errors import invalid_input
from raytx.values.json_documents import parse_json


def query(
    service: Annotated[str, typer.Argument(metavar="SERVICE", help="Name of the service.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the query.")],
    request: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[JSON] [SERVICE NAME [JSON]]...",
            help="The request as JSON, followed by any further queries.",
        ),
    ] = None,
    *,
    data: Data = DATA_DEFAULT,
    snapshot: Annotated[
        bool, typer.Option("--snapshot", help="Read even a single query as a snapshot.")
    ] = False,
    timeout: AnswerTimeout = 10.0,
    as_json: Json = False,
) -> None:
    """Run a query at a service and print the answer.

    Several queries are read as one snapshot, which shows each transaction completely or not at all.
    The answers are named SERVICE.NAME. The command exits 1 if any query is refused.

    Example: raytx query payment balance '{"account": "13047"}'
    """
    given = _parse_queries([service, name, *(request or [])])

    is_snapshot = snapshot or len(given) > 1
    with open_client(data) as client:
        app = client.deployment.app
        queries = json_forms.exact_requests(app, given)
        if is_snapshot:
            found = client.snapshot(queries, timeout_s=timeout).answer()
            shown = json_forms.json_snapshot(app, queries, found, redacted=True)
        else:
            handle = client.query(*queries[f"{service}.{name}"], timeout_s=timeout)
            handle.answer()
            shown = json_forms.json_answer(app, service, name, handle, redacted=True)
    print_result(shown, json.dumps(shown, indent=2, ensure_ascii=False), as_json=as_json)
    if is_snapshot and shown["refused"]:
        raise typer.Exit(EXIT_BAD)


def _parse_queries(words: list[str]) -> dict[str, tuple[str, str, Any]]:
    """Split the arguments into queries, labelled SERVICE.NAME, SERVICE.NAME.2 and so on."""
    queries = {}
    counts = Counter[str]()
    while words:
        service, name, *words = words
        request: Any = {}
        if words and not (len(words) > 1 and NAME.fullmatch(words[0])):
            request = parse_json(words.pop(0), "JSON")
        if len(words) == 1:
            raise invalid_input(f"NAME: the query for service {words[0]!r} is missing")
        label = f"{service}.{name}"
        counts[label] += 1
        if counts[label] > 1:
            label = f"{label}.{counts[label]}"
        queries[label] = service, name, request
    return queries
