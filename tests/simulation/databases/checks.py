"""Compares what the databases have done with the log, without asking the services."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from raytx.actors.runtime.databases.protocol.jobs import ExecutionId
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.wire.ids import began_ms_of
from raytx.wire.messages import epoch_of_execution, first_execution
from raytx.wire.records import Decided, Decision, FlowEnd
from raytx.wire.step_names import BUILT_IN
from simulation.databases.direct_checks import stored_of
from simulation.databases.server import Prepared, Server
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.orders import begun_of, key_of

Findings = Iterator[tuple[Guarantee, str]]
# The name and result of each step.
_Results = list[tuple[str, bytes]]
# The last faults may still cause a few.
CALM_TOMBSTONES_MAX = 4


class DatabaseChecks:
    """Checks each vote when it is made and finished, and the committed rows at the end."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._tombstones: Counter[str] = Counter()
        cluster.final_checks.append(self._check_rows)
        cluster.perform_checks.append(self._check_followed)
        for server in cluster.databases.values():
            server.observers.append(self._changed)

    def _changed(self, server: Server, event: str, prepared: Prepared) -> None:
        if event == "direct":
            return
        txn, execution = prepared.vote
        self._cluster.note(f"database {event}", f"{server.name} {txn} {execution:x}")
        checks = {
            "prepare": self._prepared,
            "commit": self._committed,
            "rollback": self._rolled_back,
            "decide": self._decided,
            "forbid": self._forbidden,
        }
        self._report(server, checks[event](server, prepared))

    def _check_followed(self, decided: Decided) -> None:
        """An after-commit step must see the commit, unless an operator has resolved a step."""
        vote = ExecutionId(decided.transaction, decided.execution)
        for server in map(self._cluster.databases.get, decided.sealed):
            if vote in server.ever_committed or stored_of(self._cluster, vote.transaction).resolved:
                continue
            text = f"has yet to commit {vote}, whose after-commit step has been sent"
            self._report(server, [(Guarantee.ATOMIC, text)])

    def _forbidden(self, server: Server, tombstone: Prepared) -> Findings:
        """Once the faults have ended, a new execution must be able to commit."""
        txn = tombstone.vote.transaction
        # Each new shard forbids all earlier epochs, also after a planned restart.
        forbidden = -tombstone.vote.execution
        is_from_new_shard = forbidden + 1 == first_execution(epoch_of_execution(forbidden + 1))
        # While a predecessor is alive, a seal may reach another process than its steps did.
        is_split = server.name in self._cluster.zombies
        if not (self._cluster.faulty or is_from_new_shard or is_split):
            self._tombstones[txn] += 1
        if self._tombstones[txn] > CALM_TOMBSTONES_MAX:
            yield Guarantee.LIVE, f"keeps refusing the commits of {txn}"

    def _decided(self, server: Server, commit: Prepared) -> Findings:
        """Check a commit that was not prepared, and that therefore decides its flow."""
        yield from self._prepared(server, commit)
        vote = commit.vote
        decided = commit.decision
        logged = self._cluster.decisions.get(vote.transaction)
        is_harmless = self._only_repeats_resolved_run(commit)
        # Nothing reaches the log unless the database has committed it, or never can.
        if logged is not None and not is_harmless and not self._has_lost(server, vote.transaction):
            yield Guarantee.ATOMIC, f"commits {vote}, although the log has decided {logged}"
        if (decided.transaction, decided.execution) != vote:
            yield Guarantee.ATOMIC, f"commits {vote} with the decision {decided}"
        for other in map(self._cluster.databases.get, decided.sealed):
            if other is not server and vote not in {*other.contents.votes, *other.lost}:
                yield Guarantee.ATOMIC, f"commits {vote}, for which {other.name} has no vote"
        yield from self._repeats(server, commit)

    def _only_repeats_resolved_run(self, prepared: Prepared) -> bool:
        """Whether a stale shard has repeated a lost run that an operator has resolved since.

        The receipts have then answered every step, so none of the app's rows changes.
        """
        logged = self._cluster.decisions.get(prepared.vote.transaction)
        return logged is not None and logged.is_resolved and not prepared.steps

    def _has_lost(self, server: Server, transaction: str) -> bool:
        return any(vote.transaction == transaction for vote in server.lost)

    def _prepared(self, server: Server, prepared: Prepared) -> Findings:
        self._cluster.reach(Situation.SEALED)
        txn = prepared.vote.transaction
        if not self._is_known(txn):
            yield Guarantee.DECIDED, f"prepares {txn}, whose Begun is not durable"
        else:
            server.contents.keys[txn] = key_of(self._cluster, txn)
            if begun_of(self._cluster, txn).due_ms:
                server.contents.doubted.add(txn)

    def _committed(self, server: Server, prepared: Prepared) -> Findings:
        vote = prepared.vote
        others = (one for one in self._cluster.databases.values() if one is not server)
        if not (self._is_decided(vote) or any(one.proves_lost_decision(vote) for one in others)):
            yield Guarantee.ATOMIC, f"commits {vote}, which the log has not decided to commit"
        yield from self._repeats(server, prepared)

    def _repeats(self, server: Server, prepared: Prepared) -> Findings:
        vote = prepared.vote
        if prepared.steps:
            for earlier in _same_order(server, prepared):
                if earlier.steps and not self._is_key_reused(server, earlier, vote.transaction):
                    yield Guarantee.EXACTLY_ONCE, f"commits twice: {earlier.vote}, then {vote}"

    def _is_key_reused(self, server: Server, earlier: Prepared, transaction: str) -> bool:
        """Whether a log has known the earlier order for its retention period, and forgotten it."""
        cluster = self._cluster
        first = earlier.vote.transaction
        contents = server.contents
        if first == transaction:
            return False
        if earlier.vote not in contents.unlogged:
            return began_ms_of(first) < cluster.stores.read_log().watermark_ms
        if earlier.vote in contents.expired and transaction not in contents.doubted:
            return True
        between = (txn for txn in cluster.ended if first <= txn < transaction)
        return any(key_of(cluster, txn) == contents.keys[first] for txn in between)

    def _rolled_back(self, server: Server, prepared: Prepared) -> Findings:
        vote = prepared.vote
        servers = self._cluster.databases.values()
        if self._is_decided(vote):
            yield Guarantee.ATOMIC, f"rolls back the committed {vote}"
        elif self._only_repeats_resolved_run(prepared):
            return
        elif any(one.has_bound_others_to(vote) for one in servers):
            yield Guarantee.ATOMIC, f"rolls back what another database has committed: {vote}"
        elif not (self._is_known(vote.transaction) or vote in server.settled):
            yield Guarantee.DECIDED, f"rolls back {vote}, although the log has lost its decision"

    def _is_known(self, transaction: str) -> bool:
        cluster = self._cluster
        log = self._cluster.served_log()
        if transaction in cluster.decisions or (log and transaction in log.transactions):
            return True
        return transaction in cluster.stores.read_log().transactions

    def _is_decided(self, vote: ExecutionId) -> bool:
        decided = self._cluster.decisions.get(vote.transaction)
        return bool(
            decided and (decided.decision, decided.execution) == (Decision.COMMIT, vote.execution)
        )

    def _check_rows(self) -> None:
        records = (one.record for one in self._cluster.stores.whole_log())
        decisions = [one for one in records if isinstance(one, Decided)]
        for server in self._cluster.databases.values():
            self._report(server, self._aborts_of_lost_orders(server))
            self._report(server, differences_from_log(server, decisions))
            self._report(server, differences_from_serial_order(server, decisions))

    def _aborts_of_lost_orders(self, server: Server) -> Findings:
        """Check the orders that have begun again under a new id, unless their key had expired."""
        lost = {
            server.contents.keys[commit.vote.transaction]: commit
            for commit in server.contents.commits
            if commit.vote in server.contents.unlogged
        }
        ended = self._cluster.ended.items() if lost else ()
        for txn, stored in ended:
            first = lost.get(key_of(self._cluster, txn))
            decided = stored.decided
            if not (first and decided and first.vote.transaction < txn):
                continue
            is_excused = _is_entered_by_hand(server, first, decided)
            if decided.decision is Decision.ABORT and not (
                is_excused or self._is_key_reused(server, first, txn)
            ):
                yield Guarantee.KEPT, f"has committed {stored.begun.key}, whose repeat is ABORTED"

    def _report(self, server: Server, findings: Findings) -> None:
        for guarantee, text in findings:
            self._cluster.violation(guarantee, f"the database of {server.name} {text}")


def differences_from_log(server: Server, decisions: list[Decided]) -> Findings:
    """Check that a database has exactly the steps that the log commits, with the logged results."""
    commits = {one.vote.transaction: one for one in server.contents.commits}
    for decided in decisions:
        txn = decided.transaction
        commit = commits.get(decided.transaction)
        if decided.decision is Decision.ABORT:
            if commit and not _is_entered_by_hand(server, commit, decided):
                yield Guarantee.KEPT, f"has committed {txn}, which is ABORTED with {decided.code}"
        # An operator who resolves a whole transaction enters its other effects by hand. So does one
        # who has restored a database, where `raytx audit` finds no receipt or none with a seal.
        elif not decided.is_resolved and (
            (commit and server.contents.steps_of(commit.receipt))
            or ExecutionId(txn, decided.execution) not in server.lost
        ):
            found = _results(server, commit)
            due = _logged_results(server.name, decided)
            if sorted(found) != sorted(due):
                yield Guarantee.ATOMIC, f"differs from the log: {txn} has {found} instead of {due}"


def differences_from_serial_order(server: Server, decisions: list[Decided]) -> Findings:
    """Check that each commit has found its locked rows as the log's earlier commits left them."""
    order = {one.transaction: at for at, one in enumerate(decisions)}
    rows: dict[str, int] = {}
    commits = server.contents.commits
    # The log has lost the order of an earlier era, whose commits precede all others.
    places = [order[one.vote.transaction] if one.era == server.era else -1 for one in commits]
    # A decider frees its rows before the log has the decision, so later commits may overtake it.
    for at in reversed(range(len(commits) - 1)):
        if commits[at].vote in server.decided:
            places[at] = min(places[at:])
    for _, commit in sorted(zip(places, commits, strict=True), key=lambda pair: pair[0]):
        for savepoint in commit.savepoints:
            if (due := {row: rows.get(row, 0) for row in savepoint.locked}) != savepoint.locked:
                text = f"breaks the log's order: {commit.vote} read {savepoint.locked}, not {due}"
                yield Guarantee.SERIALIZABLE, text
            rows |= savepoint.writes


def _results(server: Server, commit: Prepared | None) -> _Results:
    """Return a commit's steps or, if it only replaced a receipt, those of the lost run."""
    if commit is None:
        return []
    is_same = server.contents.has_same_steps
    lost = (one for one in _same_order(server, commit) if one.era < commit.era)
    repeated = (one.steps for one in lost if is_same(one.receipt, commit.receipt))
    return [(command.step, result) for command, result in commit.steps or next(repeated, [])]


def _logged_results(service: str, decided: Decided) -> _Results:
    end = decided.flow or FlowEnd()
    here = {one.name for one in end.locking if one.service == service if one.kind not in BUILT_IN}
    kept = here.intersection(decided.commits or ())
    return [(one.step, one.result) for one in end.answers if one.step in kept]


def _same_order(server: Server, commit: Prepared) -> list[Prepared]:
    keys = server.contents.keys
    others = (other for other in server.contents.commits if other is not commit)
    return [
        other for other in others if keys[other.vote.transaction] == keys[commit.vote.transaction]
    ]


def _is_entered_by_hand(server: Server, commit: Prepared, decided: Decided) -> bool:
    """Whether an operator has resolved an order whose receipt had expired before the restore."""
    return decided.is_resolved and commit.vote in server.contents.expired
