"""Shrinks the product's limits and periods for the length of one schedule."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from types import ModuleType

from raytx.actors.runtime.inquiries import inquirer
from raytx.actors.runtime.locking import claims
from raytx.actors.runtime.migrations import migrator
from raytx.actors.runtime.queries import query_server, views
from raytx.actors.runtime.rounds import in_doubt, unsynced
from raytx.actors.runtime.steps import locks
from raytx.actors.runtime.stored_state import store
from raytx.orchestrator.core import coordinator
from raytx.orchestrator.core.commit import finishing
from raytx.orchestrator.core.flows import (
    driver,
    resident_flows,
    signals,
    sleepers,
    unanswered_steps,
    wake_quota,
)
from raytx.orchestrator.core.load import deferrals, outlets
from raytx.orchestrator.core.policy import failures, isolation, rollbacks
from raytx.orchestrator.core.policy import locks as lock_rules
from raytx.orchestrator.core.recovery import recovery
from raytx.orchestrator.core.state import not_yet
from raytx.orchestrator.shard import actor as shard_actor
from raytx.orchestrator.shard import log_append, log_load
from raytx.orchestrator.transaction_log import actor as log_actor
from raytx.orchestrator.transaction_log import commits, erasures, watermark
from raytx.orchestrator.transaction_log import store as log_store
from raytx.rpc import bundling
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.seeded_random import SeededRandom

# Remove the query server's time limit, so that real time does not decide how many queries one job
# answers.
_USUAL_LIMITS = ((query_server, "SLICE_S", inf),)
# With these small limits, a few transactions reach code paths that would otherwise need thousands
# of transactions. A row has the limit's fixed name, its module, its constant and its value. Random
# draws depend on the fixed name, so keep it when a constant moves, or schedules will change.
_SMALL_LIMITS = (
    ("batching.BATCH_MAX", bundling, "BUNDLE_MAX", 2),
    ("log_append.BATCH_MAX", log_append, "BUNDLE_MAX", 2),
    ("log_load.BATCH_MAX", log_load, "GROUP_MAX", 1),
    ("recovery.BATCH_MAX", recovery, "CHUNK_MAX", 1),
    ("wake_quota.BATCH_MAX", wake_quota, "CHUNK_MAX", 1),
    ("resident_flows.STAGES_MIN", resident_flows, "STAGES_MIN", 0),
    ("resident_flows.FLOWS_MAX", resident_flows, "FLOWS_MAX", 2),
    ("store.REPLY_BYTES_MAX", log_store, "REPLY_BYTES_MAX", 1),
    ("actor.REPLY_BYTES_MAX", log_actor, "REPLY_BYTES_MAX", 1),
    ("watermark.ENDED_EXEMPT_MAX", watermark, "ENDED_EXEMPT_MAX", 0),
    ("inquirer.INQUIRIES_MAX", inquirer, "INQUIRIES_MAX", 2),
    ("inquirer.RECOVERED_MAX", inquirer, "RECOVERED_MAX", 1),
    ("claims.SETBACKS_MIN", claims, "SETBACKS_MIN", 0),
    ("locks.CHAIN_MAX", locks, "CHAIN_MAX", 4),
    ("store.STATE_ENTRIES_MAX", store, "STATE_ENTRIES_MAX", 2),
    ("store.PREPARED_ROWS_MAX", store, "PREPARED_ROWS_MAX", 1),
    ("store.NEW_IDS_MAX", store, "NEW_IDS_MAX", 2),
    ("views.UNDO_MS", views, "UNDO_MS", 20),
    ("query_server.TURN_S", query_server, "SLICE_S", 0),
    ("query_server.PART_QUERIES_MAX", query_server, "PART_QUERIES_MAX", 2),
)
# These shrink only at random, because each also hides the code that runs below its usual value.
_OTHER_LIMITS = (
    ("batching.PEER_IDLE_S", bundling, "PEER_IDLE_S", 15),
    ("log_append.DELAY_S", log_append, "DELAY_S", 0.002),
    ("actor.BEGUN_FIRST_MS", shard_actor, "BEGUN_FIRST_MS", 100),
    ("coordinator.REUSED_KEY_MS", coordinator, "REUSED_KEY_MS", 10),
    ("deferrals.BACKOFF_MS_MAX", deferrals, "BACKOFF_MS_MAX", 1_000),
    ("executions.RESTARTS_BEFORE_STRICT", isolation, "RESTARTS_BEFORE_STRICT", 1),
    ("executions.CHAIN_WAIT_MS", lock_rules, "CHAIN_WAIT_MS", 50),
    ("finishing.SYNC_EVERY_MS", finishing, "SYNC_EVERY_MS", 20),
    ("lanes.SIZE_MIN", outlets, "SIZE_MIN", 1),
    ("not_yet.RECORD_AFTER_MS", not_yet, "RECORD_AFTER_MS", 20),
    ("parking.FAULT_ATTEMPTS", failures, "FAULT_ATTEMPTS", 2),
    ("recovery.ACTIVE_MAX", recovery, "ACTIVE_MAX", 1),
    ("driver.SIBLINGS_WAIT_MS", unanswered_steps, "SIBLINGS_WAIT_MS", 20),
    ("driver.ROLLBACK_WAIT_MS", rollbacks, "WAIT_MS_MAX", 20),
    ("rollbacks.FIRST_CHECK_MS", rollbacks, "FIRST_CHECK_MS", 20),
    ("rollbacks.CHECK_MS_MIN", rollbacks, "CHECK_MS_MIN", 200),
    ("driver.FIRST_TIMER_MS", driver, "FIRST_TIMER_MS", 20),
    ("sleepers.TIMER_MS_MAX", sleepers, "TIMER_MS_MAX", 200),
    ("signals.PENDING_MS_MAX", signals, "PENDING_MS_MAX", 200),
    ("actor.PURGE_EVERY_S", log_actor, "PURGE_EVERY_S", 1),
    ("actor.PURGE_LIMIT", log_actor, "PURGE_LIMIT", 1),
    ("store.TAKE_BYTES_MAX", log_store, "TAKE_BYTES_MAX", 1),
    ("store.CANCELLED_DUE_MAX", log_store, "CANCELLED_DUE_MAX", 1),
    ("watermark.WATERMARK_EVERY_MS", watermark, "WATERMARK_EVERY_MS", 20),
    ("erasures.TRANSACTIONS_MAX", erasures, "TRANSACTIONS_MAX", 1),
    ("commits.RECORDS_MAX", commits, "RECORDS_MAX", 3),
    ("commits.PAGE_BYTES_MAX", commits, "PAGE_BYTES_MAX", 1),
    ("in_doubt.ASK_AGAIN_MS_MAX", in_doubt, "ASK_AGAIN_MS_MAX", 2_000),
    ("migrator.HOLDERS_PER_CALL", migrator, "HOLDERS_PER_CALL", 1),
    ("claims.LONG_WAIT_MS", claims, "LONG_WAIT_MS", 5),
    ("runner.SLICE_MS", locks, "SLICE_MS", 1),
    ("store.KEYS_PAGE", store, "KEYS_PAGE", 2),
    ("store.READ_AHEAD_MAX", store, "READ_AHEAD_MAX", 1),
    ("store.READ_TRANSACTIONS_MAX", store, "READ_TRANSACTIONS_MAX", 1),
    ("unsynced.UNSYNCED_MESSAGES_MAX", unsynced, "UNSYNCED_MESSAGES_MAX", 1),
    ("views.UNDO_IDLE_S", views, "UNDO_IDLE_S", 1),
)


@contextmanager
def limits_of(options: Options, rng: SeededRandom) -> Iterator[None]:
    """Set the limits of a schedule. A random one counts as a fault, so shrinking may omit it."""
    small = [(module, name, value) for _, module, name, value in _SMALL_LIMITS]
    limits: list[tuple[ModuleType, str, float]]
    limits = [*small] if options.small_limits else [*_USUAL_LIMITS]
    for fixed_name, module, name, least in (*_SMALL_LIMITS, *_OTHER_LIMITS):
        kind = f"small {fixed_name}"
        if rng.hits(kind, options.random_limits):
            limits.append((module, name, least * rng.pick(kind, (1, 1, 1, 1, 2, 3))))
    before = [getattr(module, name) for module, name, _ in limits]
    for module, name, value in limits:
        setattr(module, name, value)
    try:
        yield
    finally:
        for (module, name, _), value in zip(limits, before, strict=True):
            setattr(module, name, value)
