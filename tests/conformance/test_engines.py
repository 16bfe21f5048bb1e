"""Every engine meets the storage interface's contract; CONFORMANCE_SEEDS=100 runs longer."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import closing
from inspect import getmembers

import pytest

from conformance.engines import DAY_MS, START_MS, TEXTS, same
from conformance.log_groups import CODES, SAGAS, STEPS, id_of, run_log
from conformance.service_rounds import run_service
from needs import on_postgres
from raytx.actors.runtime.steps.ledger import RowState
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.older_aborts import AbortCodes
from raytx.orchestrator.transaction_log.queries import STATES, TransactionQuery
from raytx.orchestrator.transaction_log.reader import ReadPosition
from raytx.wire.log_messages import AppendStatus
from seeded.patching import Edit

SEEDS = int(os.environ.get("CONFORMANCE_SEEDS", "1"))
SEEDS_OF = {"memory": range(4 * SEEDS), "sqlite": range(3 * SEEDS), "postgres": range(SEEDS)}
RUNS = [
    on_postgres(name, seed) if name == "postgres" else (name, seed)
    for name, seeds in SEEDS_OF.items()
    for seed in seeds
]


@pytest.mark.parametrize(("name", "seed"), RUNS)
def test_the_log_answers_like_its_model(engine, name, seed) -> None:
    seen = run_log(engine(name), seed).seen
    assert seen.keys() == {*AppendStatus.__members__, "dropped", "purged"} - {"FULL", "TOO_LARGE"}


@pytest.mark.parametrize(("name", "seed"), RUNS)
def test_a_service_reads_its_own_commits(engine, name, seed) -> None:
    assert run_service(engine(name), seed).seen.keys() == {*RowState.__members__, "purged"}


@pytest.mark.needs_postgres
@pytest.mark.parametrize("seed", range(SEEDS))
def test_log_readers_agree_across_engines(engine, seed) -> None:
    found = []
    for one in map(engine, ("postgres", "sqlite")):
        groups = run_log(one, seed, actions=10, purges=False)
        with closing(one.read_log()) as reader:
            listed = {"with_values": [(list(reader.iterate()),)]}
            found.append(answers(reader, log_calls(groups) | listed))
            found[-1] += [reader.watermark_ms, reader.last_record, reader.end]
    same("answers", *found)


# Seed 5 produces two held steps of one transaction that were written out of order.
@pytest.mark.parametrize("seed", range(5, 5 + SEEDS))
@pytest.mark.parametrize("name", ["memory", on_postgres("postgres")])
def test_service_replies_and_readers_agree_across_engines(engine, name, seed) -> None:
    found = []
    for one in map(engine, (name, "sqlite")):
        rounds = run_service(one, seed, actions=8, purges=False)
        calls = {"rows": [(), *zip(rounds.ids)], "rows_of": [([],), (rounds.ids[::-1],)]}
        calls |= {
            method: [()]
            for method in ("states", "audit", "held", "locks", "state", "epochs", "purged")
        }
        calls["own_audit"] = [({"key": 1},)]
        with closing(one.read_service()) as reader:
            found.append((rounds.replies, answers(reader, calls)))
    (replies, read), (expected_replies, expected) = found
    same("replies", replies, expected_replies)
    # The reader of a journal has only the methods that the simulator needs
    methods = {answer[0] for answer in read}
    same("answers", read, [answer for answer in expected if answer[0] in methods])


LOG = "memory.log_tables:LogContents"
SERVICE = "memory.service_tables:ServiceContents"
PURGE = "memory.service_tables:MemoryServiceTables.purge"
BROKEN = [
    (run_log, f"{LOG}.write", "in changes.shards", "in ()"),
    (run_log, f"{LOG}.write", "in changes.recovered", "in ()"),
    (run_log, f"{LOG}.write", "in changes.lost_orders", "in ()"),
    (run_log, f"{LOG}._write_steps", "in changes.settled", "in ()"),
    (run_log, f"{LOG}.expired", "not _must_be_kept(stored)", "stored.ended_ms"),
    (run_log, f"{LOG}.expired", "stored.ended_ms < watermark_ms", "True"),
    (run_log, f"{LOG}.expired", "txn < end", "False"),
    (run_log, f"{LOG}._write_flows", "in changes.woken", "in ()"),
    (run_log, f"{LOG}._write_flows", "+ changes.due", ""),
    (run_log, "sqlite.tables:SqliteLogTables._forget_transactions", "flow_records", "parkings"),
    (run_log, "memory.tables:MemoryTables.confirm", "!= self.epoch", "< 0"),
    (run_log, "sqlite.tables:SqliteLogTables._forget_buckets", " AND {UNUSED_TERM}", ""),
    (run_log, "memory.log_tables:LogContents.forget", "needs_row(begun)", "False"),
    (run_service, f"{SERVICE}.write", "in changes.deleted", "in ()"),
    (run_service, f"{SERVICE}._write_notes", "changes.epochs", "()"),
    (run_service, f"{SERVICE}.write", "in changes.answered", "in ()"),
    (run_service, PURGE, "not in OPEN_STATES", "not in ()"),
    (run_service, PURGE, "not in exempt", "not in ()"),
    (run_service, PURGE, "txn < end", "False"),
    (run_service, "memory.tables:MemoryTables.confirm", "!= self.epoch", "< 0"),
    (run_service, "memory.tables:MemoryTables.rollback", "self._purged = ()", "pass"),
    (run_service, "postgres.connection:_TextLoader.load", r'"\1" in text', "False"),
]


@pytest.mark.parametrize(
    ("run", "where", "old", "new"),
    [on_postgres(*one) if one[1].startswith("postgres.") else one for one in BROKEN],
)
def test_a_broken_engine_is_detected(engine, run, where, old, new) -> None:
    name = where.partition(".")[0]

    def run_as_above() -> None:
        for seed in SEEDS_OF[name]:
            run(engine(name), seed)

    with Edit(f"raytx.storage.{where}", old, new).applied(), pytest.raises(AssertionError):
        run_as_above()


def answers(reader, calls: Mapping[str, list[tuple]]) -> list:
    """Call every public method of a reader; fails for a new method that has no test calls."""
    methods = sorted(
        {name for name, _ in getmembers(type(reader), callable) if name[0] != "_"} - {"close"}
    )
    return [(name, one, answer(reader, name, one)) for name in methods for one in calls[name]]


def answer(reader, method: str, arguments: tuple) -> object:
    try:
        found = getattr(reader, method)(*arguments)
    except DefiniteError as error:
        return error.code, error.message
    if method == "state":
        return len(found), list(found.items()), [found.get(key) for key in ("no", *found)]
    if method == "load":
        return sorted(found, key=id_of)
    if method == "begun":
        return {begun.transaction: begun for begun in found}
    return list(found) if isinstance(found, Iterator) else found


def log_calls(groups) -> dict[str, list[tuple]]:
    """The arguments to try, by method of `LogReader`."""
    rng = groups.rng
    model = groups.model
    ids = [*rng.sample(list(model.transactions), 8), "0" * 32]
    keys = [*list(model.keys)[:5], *TEXTS]
    texts = [*keys, *ids[-2:], ids[0][:6], ids[0].upper(), "", "\ud800"]
    times = [START_MS + day * DAY_MS for day in range(4)]
    choices = {
        "state": [*STATES, "open"],
        "flow": SAGAS,
        "code": CODES,
        "service": STEPS,
        "parked": [True, False],
        "sleeping": [True, False],
        "business_key": TEXTS,
        "key": keys,
        "since_ms": times,
        "until_ms": times,
        "after": ids,
        "limit": [1, 3],
    }
    fields = [*zip(choices), *(rng.sample(list(choices), 2) for _ in range(30))]
    queries = [
        TransactionQuery(**{one: rng.choice(choices[one]) for one in some}) for some in fields
    ]
    plain = (
        "iterate pauses resolved records renew epochs verify counts open_count sleeper_counts"
        " label_names votes deciders loss_epoch"
    )
    return {name: [()] for name in plain.split()} | {
        "find": [*zip(queries)],
        "children": [([],), (ids,)],
        "child_links": [([],), (ids,)],
        "possible_parents": [([],), (ids,)],
        "summaries": [([],), (ids,)],
        "with_open_parent": [([],), (ids,)],
        "with_forgotten_keys": [*zip(STEPS)],
        "bound_to": [(keys,)],
        "committing_keys": [*zip(SAGAS)],
        "older_aborts": [(AbortCodes(), "f" * 32, since_ms) for since_ms in times],
        "begun": [([],), (ids,)],
        **{name: [*zip(ids)] for name in ("all_acts", "attempts", "newest")},
        "lookup": [(rng.choice(ids), query) for query in [None, *queries]],
        "named": [*zip(texts)],
        "identify": [*zip(texts)],
        "identify_for_action": [*zip(texts)],
        "with_business_key": [*zip(TEXTS)],
        "refuse_batch_key": [(text, "key") for text in texts],
        "was_taken_over": [*zip([*model.transactions, ids[-1]])],
        "names": [("saga",), ("code",), ("service",)],
        "sleepers": [(saga, 1, limit) for saga in SAGAS for limit in (1, 99)],
        "stored": [*zip(ids)],
        "history": [*zip(ids)],
        "by_key": [*zip(keys)],
        "spent": [*zip([*keys, *model.spent])],
        "spent_keys": [([],), ([*keys, *model.spent],)],
        "expired_identities": [([],), (ids,)],
        "all_begun": [(3,)],
        "load": [(keys, ids), ([], [])],
        "acts": [(), ("",), (None, 2), (None, -1), *zip(ids)],
        "acts_before": [(3, 2), (1 << 62, 99)],
        "resume": [(ReadPosition(0, 50),), (ReadPosition(0, 1 << 40),)],
        "records_after": [(50,), (1 << 40,)],
        "backlog": [*zip(times), (model.now_ms + DAY_MS,)],
    }
