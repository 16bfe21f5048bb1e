"""Lists the hazards that a deployment has met, so that its team can adopt an edition."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from raytx.admin.health.advice import Advice, warning
from raytx.deploy.databases.open_votes import database_reports
from raytx.editions.hazards import DECLARE_EDITION, Hazard, preview, refused_names, tagged

_REFERENCE = "see docs/reference/editions.md"


def hazard_advice(actors: Sequence[Mapping[str, Any]]) -> Iterator[Advice]:
    """Other rules show the warnings of databases and of returned refusals."""
    found: defaultdict[str, list[str]] = defaultdict(list)
    mistakes: dict[str, str] = {}
    for actor in actors:
        mistakes |= actor.get("caught_mistakes") or {}
        for flow in actor.get("returned_refused") or ():
            found[flow].append(tagged(Hazard.RETURNED_REFUSAL, ""))
        for text in actor.get("warnings") or ():
            found[actor["role"]].append(text)
            yield warning(f"service {actor['role']}: {text}", _REFERENCE)
    for flow, text in sorted(mistakes.items()):
        found[flow].append(text)
        yield warning(text, _REFERENCE)
    for service, report in database_reports(actors).items():
        found[service] += report.get("warnings", ())
    # A single warning already ends with its hazard's name.
    if len(names := refused_names(found)) > 1:
        yield warning(preview(names), f"fix or allow each of them, and {DECLARE_EDITION}")
