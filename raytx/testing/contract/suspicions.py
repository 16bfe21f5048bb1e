"""The hazards that only a test can find. Each fails the test, unless the app allows it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from raytx.hazards.rules import HAZARDS, Hazard, HazardRules, HazardScope, tagged
from raytx.testing.contract.report import ContractReport, Finding, Rule


class Suspicion(NamedTuple):
    """`owner` names a service or flow, and `place` is the app's line, in parentheses."""

    owner: str
    # None for a mere note on a service.
    hazard: Hazard | None
    place: str
    text: str


def unchecked(service: str, subject: str, why: str) -> Suspicion:
    """A search for hazards that cannot finish has found none, and leaves a note."""
    return Suspicion(
        service, hazard=None, place="", text=f"{subject} were not checked completely: {why}"
    )


def placed(place: str, text: str) -> str:
    """Begin a text with the app's line, if that is known."""
    return f"{place.removeprefix(' (').removesuffix(')')}: {text}" if place else text


def with_warnings(
    report: ContractReport, suspicions: Iterable[Suspicion], rules: HazardRules
) -> ContractReport:
    """Add the first suspicion of each hazard and line."""
    texts: dict[tuple[Hazard | None, str], str] = {}
    for owner, hazard, place, text in suspicions:
        is_of_flow = hazard is not None and HAZARDS[hazard].scope is HazardScope.FLOW
        if (owner, is_of_flow) != (report.service, report.is_flow):
            continue
        if hazard is None:
            texts[None, text] = text
        elif rules.refuses(hazard):
            # Each failing handler has one suspicion, whose text includes its line.
            subject = text if hazard is Hazard.FAILING_HANDLER else place
            texts.setdefault((hazard, subject), tagged(hazard, placed(place, text)))
    return replace(report, notes=(*texts.values(), *report.notes))


def with_warnings_as_findings(report: ContractReport) -> ContractReport:
    findings = (
        Finding(
            Rule.NO_WARNINGS,
            report.service,
            text,
            request=None,
            difference=(),
            sent=(),
            replay=f"seed={report.seed}",
        )
        for text in report.warnings
    )
    return replace(report, findings=(*findings, *report.findings))


def with_warnings_apart(report: ContractReport) -> ContractReport:
    """`raytx test` lists them separately, because its later runs can refute one."""
    findings = (one for one in report.findings if one.rule is not Rule.NO_WARNINGS)
    return replace(report, findings=tuple(findings))
