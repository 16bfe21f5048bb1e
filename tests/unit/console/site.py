"""A console over a log that the test writes, with a fake connection to the deployment."""

from __future__ import annotations

import time
from itertools import groupby
from typing import Any

from anyio.from_thread import BlockingPortal
from starlette.testclient import TestClient

from raytx.actors.shop import app as shop
from raytx.console.charts import ChartSample, RecentMetrics
from raytx.console.connection import ConnectionState, ConnectionStatus
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.definitions.definition import encode_plain
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.telemetry.metrics import MetricsSnapshot, MetricsWindow
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Act, Begun, Decided, Decision, Ended, Parked, Record
from raytx.wire.statuses import ActorStatus, read_status

# 2025-11-22T18:40:00Z
BEGAN_MS = 1_763_836_800_000
HOSTILE = "<script>alert('1')</script>\"><img src=x onerror=alert(2)>"
INPUT = {"stock": [{"sku": "A1", "quantity": 10}], "card_token": "tok_canary", "note": HOSTILE}


class FakeConnection:
    """Stands in for `Connection`."""

    def __init__(self) -> None:
        self.status = ConnectionStatus(ConnectionState.DOWN, BEGAN_MS, "no deployment runs")
        self.requested: list[tuple[str, dict[str, Any]]] = []
        self.answers: dict[str, Any] = {}
        self.signals: list[tuple[Any, ...]] = []
        self.metrics = RecentMetrics()

    def attach(self, *statuses: ActorStatus, at_ms: int = BEGAN_MS) -> None:
        self.status = ConnectionStatus(ConnectionState.ATTACHED, BEGAN_MS, "")
        self.metrics.add(ChartSample(at_ms, list(statuses)))

    def latest(self) -> ChartSample | None:
        return self.metrics.latest()

    def window(self) -> MetricsWindow:
        return self.metrics.window()

    def request(self, action: str, arguments: dict[str, Any], timeout_s: float = 0.0) -> Any:
        self.requested.append((action, arguments))
        answer = self.answers.get(action)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def signal(self, transaction: str, event: Any, body: Any, item: str, who: str) -> None:
        if "signal" in self.answers:
            raise self.answers["signal"]
        self.signals.append((transaction, event.name, body, item, who))


def status_of(name: str, role: str = "", state: str = "serving", **more: Any) -> ActorStatus:
    sent = {
        "role": role or name.removeprefix("service-"),
        "name": name,
        "pid": 1,
        "node": "n",
        "epoch": 1,
        "state": state,
        "restarts": 0,
        "detail": "",
        **more,
    }
    return read_status(sent)


def shard_status(at_ms: int, committed: int, saga: str = "s") -> ActorStatus:
    """The status of a shard with a given number of commits, and two aborts."""
    metrics = MetricsSnapshot(0)
    metrics.value("transactions", committed, saga=saga, outcome="committed", code="")
    metrics.value("transactions", 2, saga=saga, outcome="aborted", code="OUT_OF_STOCK")
    return status_of("shard-0", "orchestrator", figures=metrics.plain() | {"at_ms": at_ms})


def transaction_id(number: int) -> str:
    return make_id(BEGAN_MS + number * 60_000, 7, 1, number + 1)


def begun(number: int, saga: str = "open_books", business_key: str = "") -> Begun:
    began_ms = BEGAN_MS + number * 60_000
    return Begun(
        transaction_id(number),
        f"tok_key_{number}",
        b"f" * 16,
        saga,
        version=1,
        input=encode_plain(INPUT),
        began_ms=began_ms,
        deadline_ms=began_ms + 30_000,
        duration_ms=30_000,
        business_key=business_key or f"order-{number}",
    )


def write_log(
    directory: DataDirectory,
    records: list[Record],
    paused: Act | None = None,
    services: Any = shop.by_service,
) -> None:
    directory.prepare()
    directory.create_stores(services)
    store = LogStore(SqliteLogTables(directory.log_path, "run"), "run", 7 * 24 * 3_600_000)
    store.take(
        TakeRequest(
            schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
        ),
        BEGAN_MS,
    )
    # The child of a subflow can begin only once its parent is stored.
    groups = groupby(records, lambda record: getattr(record, "called_by", None))
    for number, (_, group) in enumerate(groups, 1):
        entries = [EpochRecord(1, record) for record in group]
        store.append(
            [
                AppendRequest(
                    schema=1, shard=0, incarnation="first", sequence=number, records=entries
                )
            ],
            BEGAN_MS,
        )
    if paused is not None:
        store.pause(paused, BEGAN_MS)
    store.close()


def usual_records() -> list[Record]:
    """Ids: 0 aborted, 1 committed, 2 aborting and parked, 3 open; 0 and 3 have hostile text."""
    return [
        *(begun(number) for number in range(3)),
        begun(3, business_key=HOSTILE),
        Decided(
            transaction_id(0),
            Decision.ABORT,
            BEGAN_MS + 5,
            "OUT_OF_STOCK",
            HOSTILE,
            "inventory",
            "receive",
            attempts=1,
        ),
        Decided(transaction_id(1), Decision.COMMIT, BEGAN_MS + 60_005),
        Decided(transaction_id(2), Decision.ABORT, BEGAN_MS + 120_005, "E_TIMEOUT", "too slow"),
        Ended(transaction_id(0), BEGAN_MS + 9),
        Ended(transaction_id(1), BEGAN_MS + 60_009),
        Parked(
            transaction_id(2),
            "receive",
            "E_VIOLATION",
            f"token=secret1 {HOSTILE}",
            BEGAN_MS + 120_009,
        ),
    ]


class ConsoleSite:
    """The console, its fake connection (`link`), and new browsers."""

    # The event loop for all requests. If it is None, each request starts its own loop.
    portal: BlockingPortal | None = None

    def __init__(
        self, directory: DataDirectory, access: Access, app: str = "raytx.actors.shop:app"
    ) -> None:
        self.link = FakeConnection()
        self.access = access
        self.directory = directory
        self.application = build_site(Queries(directory, app), self.link, access)

    def browser(self, host: str = "127.0.0.1:8300", *, raises: bool = True) -> TestClient:
        browser = TestClient(
            self.application,
            base_url=f"http://{host}",
            follow_redirects=False,
            raise_server_exceptions=raises,
        )
        browser.portal = self.portal
        return browser


def form_token(text: str) -> str:
    """The token in a page's form."""
    return text.partition('name="form_token" value="')[2].partition('"')[0]


def attach(site, **more):
    site.link.attach(
        status_of("log", "log"),
        status_of("service-payment", **more),
        status_of("shard-0", "orchestrator"),
        at_ms=time.time_ns() // 1_000_000,
    )
