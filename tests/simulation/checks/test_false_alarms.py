"""Rare but correct situations, in which the simulator's checks must find nothing.

Each test searches for its situation, so a change of timing cannot leave it testing nothing.
"""

from collections.abc import Callable
from unittest.mock import Mock, patch

from raytx.testing import Options
from raytx.testing.outside import Outside
from raytx.testing.simulation import schedule
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.processes.process import SimulatedProcess
from raytx.testing.simulation.processes.service import SimulatedService
from raytx.wire.messages import Command, CommandBundle, Kind, OutcomeStatus, Status
from raytx.wire.records import TransactionState, encode
from seeded.catch import simulator
from simulation.engine.processes.service_timing import PromptService
from simulation.seed_search import pass_until
from tests.comparison.orders import Goal, Order, pay
from tests.comparison.orders import Workload as ComparedWorkload
from tests.comparison.shop import simulate
from tests.comparison.workloads import DECLINE, INSERT


def pass_until_cluster(
    has_occurred: Callable[[SimulatedCluster], bool], workload: str, options: Options
) -> None:
    """Require schedules to pass, up to the first one in which the situation has occurred."""
    findings = schedule.findings
    occurred = []

    def observed(cluster):
        yield from findings(cluster)
        occurred.append(has_occurred(cluster))

    with patch.object(schedule, "findings", observed):
        pass_until(lambda seed: simulator(workload).run(seed, options), lambda _: any(occurred))


def has_doubled_append(cluster: SimulatedCluster) -> bool:
    return any(message.method == "append" for message in cluster.doubled)


def test_a_doubled_submit_may_commit_after_its_first_copy_was_rejected() -> None:
    def has_occurred(cluster):
        answers = cluster.answers
        accepted = {one.key for one in answers if one.outcome.status is not OutcomeStatus.REJECTED}
        stored = map(cluster.log.contents.by_key, {one.key for one in answers} - accepted)
        return any(one and one.state is TransactionState.COMMITTED for one in stored)

    options = Options(
        transactions=6, spread_ms=600, phase_ms=300, double=0.4, delay_ms=300, disk_full_ms=300
    )
    pass_until_cluster(has_occurred, "order", options)


def test_a_spent_key_may_be_refused_while_appends_are_doubled() -> None:
    def has_occurred(cluster):
        codes = {answer.outcome.code for answer in cluster.answers}
        return has_doubled_append(cluster) and "E_KEY_SPENT" in codes

    options = Options(
        transactions=3, repeat=1.0, double=0.4, late=0.2, late_ms=4_000, retention_ms=1_000
    )
    pass_until_cluster(has_occurred, "order", options)


def test_a_parked_step_may_be_resolved_while_appends_are_doubled() -> None:
    def has_occurred(cluster):
        return has_doubled_append(cluster) and any(one.resolved for one in cluster.ended.values())

    options = Options(
        transactions=4, transient=0.3, attempts_max=1, acts=4, resolve=1.0, double=0.4
    )
    pass_until_cluster(has_occurred, "trip", options)


def test_an_outcome_may_lack_the_result_of_a_parked_step() -> None:
    def has_occurred(cluster):
        return any(
            (outcome.transaction, outcome.status) == (transaction, OutcomeStatus.COMMITTED)
            and step not in {one.step for one in outcome.results}
            for transaction, step in cluster.parked
            for outcome in (answer.outcome for answer in cluster.answers)
        )

    options = Options(transactions=4, transient=0.3, attempts_max=1, kills=2)
    pass_until_cluster(has_occurred, "trip", options)


def test_a_provider_may_answer_a_prepare_after_the_rollback_has_begun() -> None:
    replied = PromptService._replied
    late_votes = []

    def observed(service, sender, reply):
        step = reply.transaction, reply.step
        if reply.status is Status.YES and (service.role, *step) in service.cluster.outside.held:
            late_votes.append((*step, Kind.ROLLBACK) in sender.unanswered)
        return replied(service, sender, reply)

    options = Options(transactions=6, cancel=0.8, decline=0.2, slow_disk_ms=200, delay_ms=30)
    with patch.object(PromptService, "_replied", observed):
        pass_until_cluster(lambda _: any(late_votes), "purchase", options)


async def test_a_resolution_may_reach_its_service_only_in_the_answer_to_an_inquiry() -> None:
    rollback = Command("t", "debit", Kind.ROLLBACK, attempt=1, epoch=1, operation="", resolved=True)
    answer = encode(CommandBundle(schema=1, sender="", incarnation="", commands=[rollback]))
    service = object.__new__(SimulatedService)
    vars(service).update(role="credits", cluster=Mock(outside=Outside()))
    with patch.object(SimulatedProcess, "call", return_value=answer):
        await service.call("shard-0", "inquire", b"")
    assert service.cluster.outside.steps_done_by_hand == {("t", "debit")}


def test_scripted_crashes_may_use_up_the_five_calls() -> None:
    order = Order(0, (INSERT, pay(), DECLINE), 120, Goal.ABORT)
    figures = simulate(ComparedWorkload((order,), crashes=tuple(range(2, 15, 3))))
    assert figures.failure == ""
    assert figures.order_charges_max == 5
