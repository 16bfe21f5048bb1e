"""The contract check: runs a service on sample requests and looks for violations of the protocol.

A service may declare what may differ: keys of its state that only count (`ignore_keys`), and
attributes that hold no state (`ignore_attributes`). The check cannot see that the order of a set of
strings differs between processes, nor effects outside the process.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

from raytx.orchestrator.core.messages import Kind, Reply, Status
from raytx.orchestrator.core.saga import (
    BuilderError,
    Context,
    Saga,
    Step,
    decode_plain,
    encode_plain,
)
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import NOT_IN_MEMORY, Participant, refuse_own_tables
from raytx.orchestrator.testing.contract.harness import (
    ContractHarness,
    Sample,
    SideEffectCheck,
    transaction_id,
)
from raytx.orchestrator.testing.contract.report import ContractReport, Rule, Verdicts
from raytx.orchestrator.testing.contract.rules import (
    PAIRED,
    SINGLE,
    SINGLE_PREPARED,
    ConflictingRequests,
    check_query,
    first_answer,
    run_random_case,
    sample_queries,
)
from raytx.orchestrator.values.codec import check_unchanged

if TYPE_CHECKING:
    from raytx.orchestrator.testing.scratch_database import ScratchDatabase

CASES = 100

EXAMPLES = 16
# Numbers from here on are for transactions before the check's own ones.
OPENING = 0x1000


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
    database: ScratchDatabase | None = None,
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
        database: the scratch database of an app with a `SqlService`; `raytx test` passes it.

    Raises:
        DefiniteError: E_SAGA_DEFINITION where an example or the opening is wrong.
    """
    if database is None:
        refuse_own_tables(app.services, NOT_IN_MEMORY)
    recording = record(app, examples, database)
    return [
        _Check(
            service,
            recording.samples[service.name],
            recording.entries[service.name],
            seed,
            ignore_keys,
            ignore_attributes,
            database,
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
        database: ScratchDatabase | None = None,
    ) -> None:
        self._service, self._samples, self._verdicts = service, samples, Verdicts(seed)
        # By operation: why its sample requests were refused
        self._refusal_codes: dict[str, set[str]] = {}
        self._harness = ContractHarness(
            service,
            SideEffectCheck(service, self._verdicts, ignore_attributes),
            entries,
            ignore_keys,
            database,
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


class Recording(NamedTuple):
    """The initial state and the sample requests of a contract check."""

    # By service, its journal after the opening transactions.
    entries: Mapping[str, Sequence[Any]]
    # By service, different requests.
    samples: Mapping[str, Sequence[Sample]]


def record(
    app: App, examples: int = EXAMPLES, database: ScratchDatabase | None = None
) -> Recording:
    """Run the app's opening transactions, then the first examples of every saga that has any.

    Raises:
        DefiniteError: E_SAGA_DEFINITION where an opening or example does not fit, or an opening
            transaction aborts.
    """
    run = _CleanRun(app, database)
    for number, (saga, given) in enumerate(app.opening_inputs()):
        refused = run.transact(saga, _sent(saga, given))
        if refused is not None:
            reply = (
                f"{refused.step} answered {refused.status.name} {refused.code} {refused.message}"
            )
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"opening {number} of the app was aborted: {saga.name}: {reply}",
            )
    entries = {name: list(harness.journal.entries) for name, harness in run.harnesses.items()}
    if database is not None:
        database.save()
    for saga in app.sagas:
        for number in range(examples if saga.example else 0):
            run.transact(saga, _sent(saga, saga.sample(number)))
    return Recording(entries, {name: list(found) for name, found in run.samples.items()})


def _sent(saga: Saga, given: BaseModel) -> BaseModel:
    """Encode and decode an input, as it is before the orchestrator reads it."""
    read = saga.decode_input(saga.encode_input(given))
    try:
        check_unchanged(given, read)
    except ValueError as error:
        raise DefiniteError(
            ErrorCode.SAGA_DEFINITION, f"saga {saga.name!r}: its input: {error}"
        ) from None
    return read


class _CleanRun:
    """All services of an app, and one transaction after the other without faults."""

    def __init__(self, app: App, database: ScratchDatabase | None) -> None:
        self.harnesses = {
            service.name: ContractHarness(
                service, SideEffectCheck(service, Verdicts(0), ()), database=database
            )
            for service in app.services
        }
        self.samples: dict[str, dict[Sample, None]] = {service.name: {} for service in app.services}
        self._number = OPENING

    def transact(self, saga: Saga, given: BaseModel) -> Reply | None:
        """Run one transaction to its end; return the reply that aborted it, or None."""
        self._number += 1
        sent: list[tuple[Step, Sample]] = []
        results: dict[str, Any] = {}
        for step in _in_order(saga, saga.prepares):
            sample = self._sample(saga, step, given, results)
            sent.append((step, sample))
            reply = self._send(Kind.PREPARE, step, sample)
            if reply.status is not Status.YES:
                self._finish(Kind.ROLLBACK, sent)
                return reply
            results[step.name] = decode_plain(reply.result)
        self._finish(Kind.COMMIT, sent)
        for step in _in_order(saga, saga.performs):
            reply = self._send(Kind.PERFORM, step, self._sample(saga, step, given, results))
            results[step.name] = decode_plain(reply.result)
        return None

    def _sample(
        self, saga: Saga, step: Step, given: BaseModel, results: Mapping[str, Any]
    ) -> Sample:
        seen = {name: results[name] for name in sorted(saga.ancestors[step.name])}
        try:
            request = step.build(Context(transaction_id(self._number), given, seen))
        except BuilderError as error:
            text = f"saga {saga.name!r}, step {step.name!r}: its request builder {error}"
            raise DefiniteError(ErrorCode.BUILDER_FAILED, text) from error
        sample = Sample(step.operation, not step.after_commit, request)
        self.samples[step.service].setdefault(sample)
        return sample

    def _finish(self, kind: Kind, sent: Sequence[tuple[Step, Sample]]) -> None:
        for step, sample in sent:
            self._send(kind, step, sample)

    def _send(self, kind: Kind, step: Step, sample: Sample) -> Reply:
        return self.harnesses[step.service].send(kind, self._number, sample)


def _in_order(saga: Saga, steps: Sequence[Step]) -> list[Step]:
    wanted = {step.name: step for step in steps}
    return [wanted[name] for layer in saga.layers for name in layer if name in wanted]
