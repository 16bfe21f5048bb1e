"""Finds the handlers that raise `NotSent` although their provider has received a request.

The provider goes down after each of a handler's requests in turn, with and without answering it.
The check sees a request when the fake records it in `provider_books`, or when it passes through a
`MockTransport`.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from copy import deepcopy
from dataclasses import dataclass
from itertools import product
from typing import Any, Final

from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.providers.not_sent import NotSent
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.app_code.user_code import app_line, fresh_context
from raytx.errors import OutsideCall
from raytx.hazards.rules import Hazard
from raytx.lending import patches
from raytx.testing.contract.forked import in_fork
from raytx.testing.contract.harness import Sample, transaction_id
from raytx.testing.contract.suspicions import Suspicion, unchecked
from raytx.testing.outside import Amount, ProviderBooks
from raytx.wire.messages import Command, Kind

# A handler that retries by itself gets its connection after this many refusals.
REFUSALS_MAX: Final = 20
# The errors with which popular clients report a failed connection, and a lost answer.
_CLIENTS: Final = (
    ("builtins", "ConnectionRefusedError", "ConnectionResetError"),
    ("builtins", "ConnectionRefusedError", "TimeoutError"),
    ("httpx", "ConnectError", "ReadTimeout"),
    ("httpx2", "ConnectError", "ReadTimeout"),
    ("aiohttp", "ConnectionTimeoutError", "ServerDisconnectedError"),
    # This library also raises `ConnectionError` if the server hangs up instead of answering.
    ("requests", "ConnectTimeout", "ConnectionError"),
    ("stripe", "APIConnectionError", "APIConnectionError"),
)
_TRANSPORT_METHODS: Final = ("handle_request", "handle_async_request")
_REMEDY: Final = "raise it only if the handler's first request could not connect"
_ONE_REQUEST: Final = "if both are one request, let the fake give only its first record a key"


@dataclass(frozen=True, slots=True)
class _Outage:
    """A provider that serves some requests, may lose the last answer, and then is unreachable."""

    served: int
    refusal: type[Exception]
    lost_answer: type[Exception] | None


class _FailingBooks(ProviderBooks):
    def __init__(self, earlier: ProviderBooks, outage: _Outage | None) -> None:
        super().__init__()
        self.holds = deepcopy(earlier.holds)
        self.state = deepcopy(earlier.state)
        self._outage = outage
        self._refusals = 0
        # The keys of `state` before the first request that a `MockTransport` has handled.
        self._first_keys: set[Any] | None = None

    @property
    def has_changed(self) -> bool:
        has_new_keys = self._first_keys is not None and self.state.keys() != self._first_keys
        return self.received > 0 or has_new_keys

    def admit_request(self, refusal: type[Exception]) -> None:
        if self.has_changed:
            self.refuse(refusal)
        if self._first_keys is None:
            self._first_keys = set(self.state)

    def refuse(self, refusal: type[Exception]) -> None:
        if self._refusals < REFUSALS_MAX:
            self._refusals += 1
            raise refusal("the provider is unreachable")

    def hold(self, name: str, idempotency_key: str = "", *, amount: Amount | None = None) -> None:
        with self._request(idempotency_key):
            super().hold(name, idempotency_key, amount=amount)

    def capture(
        self, name: str, idempotency_key: str = "", *, amount: Amount | None = None
    ) -> None:
        with self._request(idempotency_key):
            super().capture(name, idempotency_key, amount=amount)

    def release(
        self, name: str, idempotency_key: str = "", *, amount: Amount | None = None
    ) -> None:
        with self._request(idempotency_key):
            super().release(name, idempotency_key, amount=amount)

    @contextmanager
    def _request(self, idempotency_key: str) -> Iterator[None]:
        outage = self._outage
        if outage is None:
            yield
            return
        # A fake records an instant charge as a hold with a key, and a capture without one.
        is_new_request = bool(idempotency_key or outage.lost_answer)
        if is_new_request and self.received == outage.served:
            self.refuse(outage.refusal)
        yield
        if outage.lost_answer and self.received == outage.served:
            raise outage.lost_answer("the provider has not answered")


# Runs one handler on these books, and returns its result or its exception.
type _Run = Callable[[ProviderBooks], Any]


def check_not_sent(service: Any, accepted: Iterable[Sample]) -> Iterator[Suspicion]:
    """Run the handlers of each accepted request while their provider goes down."""
    bound = getattr(service, "bound", {})
    samples = [one for one in accepted if one.operation in bound and bound[one.operation].is_async]
    try:
        # In this process, the failures could open the app's circuit breaker for all later tests.
        if samples:
            yield from filter(None, in_fork(_check_samples(service, samples)))
    except ChildProcessError as error:
        yield unchecked(service.name, "the uses of NotSent", str(error))


def _check_samples(service: Any, samples: Iterable[Sample]) -> Iterator[Suspicion | None]:
    """Yield after every run, since `in_fork` limits the time between two results."""
    with closing(VirtualTimeLoop()) as loop:
        for sample in samples:
            operation: Operation = service.bound[sample.operation]
            first = _runner(loop, operation, sample, sample.first)
            prepared = ProviderBooks()
            result = first(prepared)
            yield from _check_handler(service.name, first, ProviderBooks())
            if not (sample.prepares and isinstance(result, operation.result)):
                continue
            finishers = [_runner(loop, operation, sample, Kind.ROLLBACK, result)]
            if not operation.commits_nothing:
                finishers.append(_runner(loop, operation, sample, Kind.COMMIT, result))
            for finisher in finishers:
                yield from _check_handler(service.name, finisher, prepared)


def _check_handler(service: str, run: _Run, earlier: ProviderBooks) -> Iterator[Suspicion | None]:
    healthy = _FailingBooks(earlier, None)
    run(healthy)
    for outage in _outages(healthy.received):
        books = _FailingBooks(earlier, outage)
        error = run(books)
        if isinstance(error, NotSent) and books.received:
            yield _suspicion(service, outage.lost_answer, error)
            return
        yield None
    books = _FailingBooks(earlier, None)
    with _refusing_transports(books):
        error = run(books)
    if isinstance(error, NotSent) and books.has_changed:
        yield _suspicion(service, None, error)


@contextmanager
def _refusing_transports(books: _FailingBooks) -> Iterator[None]:
    """Refuse the requests that follow a change of the books, even those that the fake ignores."""

    def refusing(handle: Callable[..., Any], refusal: type[Exception]) -> Callable[..., Any]:
        def handle_or_refuse(transport: Any, request: Any) -> Any:
            books.admit_request(refusal)
            return handle(transport, request)

        return handle_or_refuse

    with ExitStack() as stack:
        for name, method in product(("httpx", "httpx2"), _TRANSPORT_METHODS):
            if module := sys.modules.get(name):
                replacement = refusing(getattr(module.MockTransport, method), module.ConnectError)
                stack.enter_context(
                    patches.installed(f"{name}:MockTransport.{method}", replacement)
                )
        yield


def _outages(requests: int) -> Iterator[_Outage]:
    for served, (module, *names) in product(range(1, requests + 1), _CLIENTS):
        refusal, lost_answer = (getattr(sys.modules.get(module), name, None) for name in names)
        if refusal is None:
            continue
        if served < requests:
            yield _Outage(served, refusal, None)
        yield _Outage(served, refusal, lost_answer)


def _runner(
    loop: VirtualTimeLoop, operation: Operation, sample: Sample, kind: Kind, result: Any = None
) -> _Run:
    step = operation.name
    command = Command(transaction_id(1), step, kind, attempt=1, epoch=1, operation=step)

    def run(books: ProviderBooks) -> Any:
        request = operation.read_stored_request(sample.request)
        with books.opened_for(command.transaction, step):
            try:
                call = operation.call_external(command, request, result)
                return fresh_context().run(loop.finish, call)
            # A handler should raise if its provider fails, and may report that to another system.
            except (Exception, SystemExit, OutsideCall) as error:  # noqa: BLE001
                return error

    return run


def _suspicion(service: str, lost_answer: type[Exception] | None, error: NotSent) -> Suspicion:
    if lost_answer:
        failure = f"its answer is lost with {lost_answer.__name__}: {_REMEDY}"
    else:
        failure = f"a later request cannot connect: {_REMEDY} ({_ONE_REQUEST})"
    text = f"it raises NotSent when a request has taken effect and {failure}"
    place = app_line(traceback.extract_tb(error.__traceback__))
    return Suspicion(service, Hazard.FALSE_NOT_SENT, place, text)
