"""The contract check: runs a service on sample requests and looks for violations of the protocol.

A service may declare what may differ: keys of its state that only count (`ignore_keys`), and
attributes that hold no state (`ignore_attributes`). The check cannot see that the order of a set of
strings differs between processes, nor effects outside the process.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from raytx.orchestrator.core.messages import Kind, Status
from raytx.orchestrator.core.saga import encode_plain
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import NOT_IN_MEMORY, Participant, refuse_own_tables
from raytx.orchestrator.testing.contract.conflicting_requests import ConflictingRequests
from raytx.orchestrator.testing.contract.harness import ContractHarness, Sample, SideEffectCheck
from raytx.orchestrator.testing.contract.queries import check_query, sample_queries
from raytx.orchestrator.testing.contract.random_runs import run_random_case
from raytx.orchestrator.testing.contract.report import ContractReport, Rule, Verdicts
from raytx.orchestrator.testing.contract.rules import PAIRED, SINGLE, SINGLE_PREPARED, first_answer
from raytx.orchestrator.testing.contract.sample_requests import EXAMPLES, OPENING, record

CASES = 100


def check_app(
    app: App,
    *,
    services: Collection[str] = (),
    examples: int = EXAMPLES,
    seed: int = 0,
    cases: int = CASES,
    case: int | None = None,
    ignore_keys: Collection[str] = (),
    ignore_attributes: Collection[str] = (),
) -> list[ContractReport]:
    """Check an app's services on the requests that its sagas' examples send them.

    Each check begins with the state after the app's opening transactions.

    Args:
        app: services, sagas with `example`, `opening`.
        services: names of the services to check; empty = all.
        examples: how many examples of each saga to run.
        seed: of the random cases.
        cases: number of random cases for each service.
        case: run only this random case.
        ignore_keys: prefixes of keys of the state that may differ, such as statistics.
        ignore_attributes: names of attributes of a service that may change, such as connections.

    Raises:
        DefiniteError: E_SAGA_DEFINITION where an example or the opening is wrong.
    """
    refuse_own_tables(app.services, NOT_IN_MEMORY)
    recording = record(app, examples)
    return [
        _Check(
            service,
            recording.samples[service.name],
            recording.entries[service.name],
            seed,
            ignore_keys,
            ignore_attributes,
        ).run(_case_numbers(cases, case))
        for service in app.services
        if not services or service.name in services
    ]


def check_service(
    service: Participant,
    requests: Mapping[str, Sequence[Any]],
    *,
    opening: Sequence[tuple[str, Any]] = (),
    seed: int = 0,
    cases: int = CASES,
    case: int | None = None,
    ignore_keys: Collection[str] = (),
    ignore_attributes: Collection[str] = (),
) -> ContractReport:
    """Check one service on sample requests; `check_app` describes the other arguments.

    Args:
        service: the service.
        requests: sample requests by operation: plain data or models. Give at least one that is
            accepted for each operation and, where there are any, some that are refused or put off.
            Those of a query stand under `query_x`; without any, it is asked with values that the
            others have in fields of the same names.
        opening: (operation, request) to prepare and commit, or to perform, before each check.
        seed: of the random cases.
        cases: number of random cases.
        case: run only this random case.
        ignore_keys: prefixes of keys of the state that may differ.
        ignore_attributes: names of attributes that may change.

    Raises:
        ValueError: an operation is unknown, or the opening is refused.
    """
    refuse_own_tables([service], NOT_IN_MEMORY)
    prepares = service.operations()
    queries = {f"query_{name}": name for name in service.models_of_queries()}
    asked = {
        queries[method]: [encode_plain(request) for request in given]
        for method, given in requests.items()
        if method in queries
    }
    requests = {name: given for name, given in requests.items() if name not in queries}
    unknown = sorted({*requests, *(name for name, _ in opening)} - prepares.keys())
    if unknown:
        raise ValueError(
            f"service {service.name!r} has no operation {', '.join(unknown)}; "
            f"it has {', '.join(prepares)}"
        )
    samples = [
        Sample(name, prepares[name], encode_plain(request))
        for name, given in requests.items()
        for request in given
    ]
    initial = ContractHarness(service, SideEffectCheck(service, Verdicts(seed), ()))
    for number, (name, request) in enumerate(opening, OPENING):
        _run_opening(initial, number, Sample(name, prepares[name], encode_plain(request)))
    check = _Check(service, samples, initial.journal.entries, seed, ignore_keys, ignore_attributes)
    return check.run(_case_numbers(cases, case), asked)


def _run_opening(harness: ContractHarness, number: int, sample: Sample) -> None:
    for kind in (Kind.PREPARE, Kind.COMMIT) if sample.prepares else (Kind.PERFORM,):
        reply = harness.send(kind, number, sample)
        if reply.status not in (Status.YES, Status.ACK):
            raise ValueError(
                f"opening: {kind.name.lower()} {sample.operation} was answered {reply.status.name} "
                f"{reply.code} {reply.message}"
            )


def _case_numbers(cases: int, case: int | None) -> Sequence[int]:
    return range(cases) if case is None else (case,)


class _Check:
    def __init__(  # noqa: PLR0917
        self,
        service: Participant,
        samples: Sequence[Sample],
        entries: Sequence[Any],
        seed: int,
        ignore_keys: Collection[str],
        ignore_attributes: Collection[str],
    ) -> None:
        self._service, self._samples, self._verdicts = service, samples, Verdicts(seed)
        # By operation: why its sample requests were refused
        self._refusal_codes: dict[str, set[str]] = {}
        self._harness = ContractHarness(
            service,
            SideEffectCheck(service, self._verdicts, ignore_attributes),
            entries,
            ignore_keys,
        )

    def run(
        self, cases: Sequence[int], queries: Mapping[str, Sequence[bytes]] | None = None
    ) -> ContractReport:
        answers = self._singles()
        for name, model in self._service.models_of_queries().items():
            requests = (queries or {}).get(name) or sample_queries(model, self._samples)
            check_query(self._harness, name, requests, self._samples)
        conflicting = ConflictingRequests(self._harness, self._samples)
        self._pairs(conflicting)
        for case in cases if self._samples else ():
            run_random_case(self._harness, conflicting, self._verdicts, case)
        self._check_coverage(answers)
        verdicts = self._verdicts
        return ContractReport(
            self._service.name,
            verdicts.seed,
            len(cases),
            dict(verdicts.checks),
            {name: dict(counts) for name, counts in answers.items()},
            tuple(verdicts.found.values()),
        )

    def _singles(self) -> Mapping[str, Mapping[str, int]]:
        answers: dict[str, Counter[str]] = {name: Counter() for name in self._service.operations()}
        for sample in self._samples:
            answer = first_answer(self._harness, sample)
            answers[sample.operation][_answer_name(answer.status)] += 1
            if answer.code:
                self._refusal_codes.setdefault(sample.operation, set()).add(answer.code)
            for rule in (*SINGLE, *SINGLE_PREPARED) if sample.prepares else SINGLE:
                rule(self._harness, sample)
        return answers

    def _pairs(self, conflicting: ConflictingRequests) -> None:
        for one, other in conflicting.pairs():
            for rule in PAIRED:
                rule(self._harness, one, other)

    def _check_coverage(self, answers: Mapping[str, Mapping[str, int]]) -> None:
        for operation, counts in answers.items():
            codes = ", ".join(sorted(self._refusal_codes.get(operation, ())))
            problem = (
                f"no sample request was accepted{f' ({codes})' if codes else ''}, so almost "
                "nothing was checked: give the app an `opening` that makes them possible, or add "
                "requests or examples that are accepted"
            )
            self._verdicts.expect(Rule.COVERED, bool(counts.get("yes")), operation, problem)


def _answer_name(status: Status) -> str:
    return "yes" if status is Status.ACK else status.name.lower()
