"""Lets the transactions of a handler's tasks, or of its threads, run one after another.

They share one database transaction, in which a lock keeps nobody out. A task therefore waits while
another one has a transaction open, unless that task is waiting for it. Nothing shows whether a task
waits through a queue or an event. If the mutex stays taken, the tasks go on side by side, but never
beside an explicit lock.

If the waiting tasks would take too long one by one, idle writers are overtaken. That is harmless
for a writer that then only commits, or that has only inserted rows. Any other fails the handler.
"""

import asyncio
import threading
import time
from dataclasses import dataclass, field
from typing import Any, Final

from ..app_errors import UnsupportedCodeError
from ..loan import Loan
from ..savepoints.app_savepoints import Borrower
from ..watched_threads import running_job
from . import thread_stacks
from .app_tasks import Lineage, is_awaiting, lineage, stack_of, unfinished_tasks
from .greenlets import await_only

# How long the connection may be idle before the mutex is given up, without and with a lock.
IDLE_S_MAX = 1.0
LOCKED_IDLE_S_MAX = 5.0
STRAGGLER_S_MAX = 1.0
# How much idle time the waiting transactions may be expected to add, before writers are overtaken.
QUEUE_S_MAX = 10.0
# A shorter pause is no sign of waiting for something else.
_PAUSE_S_MIN: Final = 0.03
_TICK_S: Final = 0.01
_WAITS: Final = frozenset({"wait", "join", "_wait_for_tstate_lock", "select", "_worker"})
_WAITING_MODULES: Final = ("threading", "selectors", "concurrent.futures.thread")
_STARTS: Final = frozenset({"Thread.start", "ThreadPoolExecutor.submit"})
_NO_MUTEX: Final = (
    "a task cannot get its turn on the step's connection, because another task holds a lock and "
    "does not end its transaction: commit before you wait for other tasks, or await them directly"
)
_NOT_AWAITED: Final = (
    "the handler has returned while a task that it started is still using the database: await "
    "that task"
)
_OUTLASTS: Final = (
    "a step keeps its locks for up to {:g} s longer, because it waits for the task {}, which has "
    "not used the database{}: start that work after the commit, or pass "
    "context=contextvars.Context() to create_task"
)
_LONG_QUEUE: Final = (
    "many tasks of a handler wait for each other, because their sessions share one connection{}: "
    "commit before you await something slow"
)


@dataclass(slots=True, eq=False)
class _Claim:
    """An open transaction, or one that waits. `line` is that of its latest user."""

    borrower: Borrower
    line: Lineage
    locks: bool
    wake: Any = None
    is_granted: bool = False
    gives_way: bool = False
    idle_s: float = 0.0
    thread: threading.Thread = field(default_factory=threading.current_thread)
    job: threading.Event | None = field(default_factory=running_job)


class TransactionMutex:
    def __init__(self, loan: Loan) -> None:
        self._loan = loan
        self._is_async = getattr(loan.link, "is_async", False)
        self._has_tasks = self._is_async or bool(loan.line)
        self._open: dict[Borrower, _Claim] = {}
        self._waiting: list[_Claim] = []
        # The tasks that have used the database.
        self._users: set[Any] = set()
        # The garbage collector may end a transaction at any moment.
        self._lock = threading.RLock()
        self._timer = False
        self._idle_s = 0.0
        self._ticked_s = 0.0
        self._is_patient = True
        # Unlike `_idle_s`, this adds up over all holders.
        self._all_idle_s = 0.0
        self._ended = 0
        self._is_queue_long = False
        self.has_overtaken = False

    def take(self, borrower: Borrower, *, locks: bool = False) -> None:
        """Wait until a borrower may send a statement. `locks` says that it takes a lock."""
        if self._loan.is_query:
            return
        is_read_committed = self._loan.isolation == "read committed"
        if borrower.is_overtaken and not (borrower.only_inserts and is_read_committed):
            self._loan.refuse(_LONG_QUEUE.format(""))
        line = (
            (lineage() or self._loan.line)
            if self._has_tasks
            else (threading.current_thread(), self._loan.thread)
        )
        claim = _Claim(borrower, line, locks)
        with self._lock:
            self._users.update(line)
            if self._grant(claim):
                return
            claim.wake = asyncio.Event() if self._is_async else threading.Event()
            if not self._waiting:
                self._ticked_s = time.monotonic()
                self._idle_s = 0.0
            self._waiting.append(claim)
        self._wait(claim)
        self._loan.current()
        if not claim.is_granted:
            self._loan.refuse(_NO_MUTEX)

    def end(self, borrower: Borrower) -> None:
        with self._lock:
            if self._open.pop(borrower, None):
                self._idle_s = 0.0
                self._ended += 1
                self._admit()

    def forget(self, borrower: Borrower) -> None:
        """Like `end`, but for any thread. The next tick wakes those who wait."""
        self._open.pop(borrower, None)

    async def await_stragglers(self) -> None:
        """Give the tasks that the handler has not awaited some time to finish their writes."""
        if not (self._has_tasks and (tasks := unfinished_tasks())):
            return
        await asyncio.wait(tasks, timeout=min(_PAUSE_S_MIN, STRAGGLER_S_MAX))
        if not (slow := {task: self._delay_by(task) for task in unfinished_tasks()}):
            return
        await asyncio.wait(slow, timeout=STRAGGLER_S_MAX)
        tasks = unfinished_tasks()
        if task := next(iter(self._users.intersection(tasks)), None):
            raise UnsupportedCodeError(_NOT_AWAITED, stack_of(task))
        if self._loan.warn and (tasks or self._users.isdisjoint(slow)):
            self._loan.warn(self._delay_by(tasks[0]) if tasks else next(iter(slow.values())))

    def _delay_by(self, task: asyncio.Task[Any]) -> str:
        name = getattr(task.get_coro(), "__qualname__", "of a library")
        return _OUTLASTS.format(STRAGGLER_S_MAX, name, self._loan.lender.locate(stack_of(task)))

    def _wait(self, claim: _Claim) -> None:
        try:
            if self._is_async:
                self._start_timer()
                await_only(claim.wake.wait())
            else:
                while not claim.wake.wait(_TICK_S):
                    self._tick()
        finally:
            with self._lock:
                if claim in self._waiting:
                    self._waiting.remove(claim)

    def _start_timer(self) -> None:
        def tick() -> None:
            self._timer = False
            self._tick()
            self._start_timer()

        if self._waiting and not self._timer:
            self._timer = True
            asyncio.get_running_loop().call_later(_TICK_S, tick)

    def _tick(self) -> None:
        with self._lock:
            before_s = self._ticked_s
            self._ticked_s = time.monotonic()
            if not self._loan.is_sending:
                # A busy machine does not use up the time.
                passed_s = min(self._ticked_s - before_s, 2 * _TICK_S)
                self._idle_s += passed_s
                self._all_idle_s += passed_s
                if self._all_idle_s > IDLE_S_MAX and self._loan.isolation == "read committed":
                    self._pass_readers()
                self._pass_writers(passed_s)
            holds_lock = any(claim.locks for claim in list(self._open.values()))
            if self._idle_s > IDLE_S_MAX and not holds_lock:
                self._is_patient = False
            self._admit()
            if self._idle_s > LOCKED_IDLE_S_MAX or self._loan.has_ended:
                while self._waiting:
                    self._waiting.pop().wake.set()

    def _pass_readers(self) -> None:
        """Stop waiting for idle transactions that have only read. They have no snapshot to keep."""
        for claim in list(self._open.values()):
            claim.gives_way |= not claim.locks and claim.borrower.queries is not None

    def _pass_writers(self, passed_s: float) -> None:
        loan = self._loan
        for claim in [claim for claim in list(self._open.values()) if not claim.gives_way]:
            claim.idle_s += passed_s
            if claim.idle_s < _PAUSE_S_MIN or not (self._is_patient and self._has_long_queue()):
                continue
            if loan.lender.overlaps_writers and not claim.locks:
                # `_pass_readers` lets the others go without any condition.
                if claim.borrower.queries is None or loan.isolation != "read committed":
                    claim.gives_way = True
                    claim.borrower.is_overtaken = True
                    self.has_overtaken = True
            elif loan.warn and self._has_tasks:
                loan.warn(_LONG_QUEUE.format(loan.lender.locate(stack_of(claim.line[0]))))

    def _has_long_queue(self) -> bool:
        """Return whether too many are waiting. A queue that was once too long stays marked."""
        expected_s = len(self._waiting) * self._all_idle_s / (self._ended + 1)
        # The first tenth of that time shows how long each holder takes.
        self._is_queue_long |= min(expected_s, 10 * self._all_idle_s) > QUEUE_S_MAX
        return self._is_queue_long and bool(self._waiting)

    def _admit(self) -> None:
        for claim in [claim for claim in self._waiting if self._grant(claim)]:
            self._waiting.remove(claim)
            self._idle_s = 0.0
            claim.wake.set()

    def _grant(self, claim: _Claim) -> bool:
        if any(self._blocks(held, claim) for held in reversed(list(self._open.values()))):
            return False
        if earlier := self._open.get(claim.borrower):
            claim.locks |= earlier.locks
        self._open[claim.borrower] = claim
        claim.is_granted = True
        return True

    def _blocks(self, held: _Claim, claim: _Claim) -> bool:
        is_passable = held.gives_way or not (held.locks or self._is_patient)
        if held.borrower is claim.borrower or is_passable:
            return False
        if not self._has_tasks:
            # Nothing shows what a thread waits for, but a handler must wait for its threads.
            if (thread := held.line[0]) in claim.line:
                return held.locks and thread is not claim.line[0] and not _is_waiting(thread)
            return bool(thread.is_alive())
        # A task that ends leaves its open transaction to its parent.
        owner = next((task for task in held.line if not task.done()), claim.line[0])
        if owner is not claim.line[0] and not is_awaiting(owner, claim.line):
            return True
        # One task may run several threads at once.
        if held.job and held.job is not claim.job and not held.job.is_set():
            return True
        return held.locks and held.thread is not claim.thread and not _is_waiting(held.thread)


def _is_waiting(thread: threading.Thread) -> bool:
    """Whether a thread may be waiting for another one to finish, rather than to start."""
    calls = thread_stacks.stack_of(thread.ident or 0)[:4]
    return not calls or (
        calls[0].f_globals.get("__name__") in _WAITING_MODULES
        and calls[0].f_code.co_name in _WAITS
        and not any(call.f_code.co_qualname in _STARTS for call in calls)
    )
