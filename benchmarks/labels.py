"""Time the first page of one label's transactions: `python -m benchmarks.labels`.

The log is written directly, with 25 transactions for each customer. Each search takes a new
snapshot of the log, as `Client.transactions` does.
"""

import argparse
import time
import uuid
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raytx import TransactionQuery
from raytx.admin.deployed import open_log
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.orchestrator.wire.ids import make_id
from raytx.orchestrator.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.orchestrator.wire.records import Begun, Decided, Decision, Ended, Record

PER_CUSTOMER = 25
PAGE = 20
BATCH = 2_000
SEARCHES = 200


def fill(place: Place, count: int) -> None:
    place.prepare()
    place.create_stores([])
    now_ms = time.time_ns() // 1_000_000
    with closing(LogStore(place.open_log(""), "", 10**10)) as log:
        (epoch,) = log.take(TakeRequest(1, 0, "filler", [0], 0, ""), now_ms).epochs
        for first in range(0, count, BATCH):
            records: list[Record] = []
            for number in range(first, min(first + BATCH, count)):
                txn = make_id(now_ms - count + number, 0, epoch, number)
                labels = (("customer", str(number % (count // PER_CUSTOMER))), ("shop", "one"))
                begun = Begun(txn, txn, b"", "order", 1, b"", now_ms, now_ms, 1, labels=labels)
                records += [begun, Decided(txn, Decision.COMMIT, now_ms), Ended(txn, now_ms)]
            batch = [EpochRecord(epoch, record) for record in records]
            log.append([AppendRequest(1, 0, "filler", first + 1, batch)], now_ms)


def search_ms(place: Place, labels: dict[str, str]) -> float:
    began_s = time.perf_counter()
    with open_log(place) as log:
        assert len(log.find(TransactionQuery(labels=labels, limit=PAGE))) == PAGE
    return (time.perf_counter() - began_s) * 1_000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=1_000_000)
    parser.add_argument("--dir", default=".", help="where to create the data directories")
    parser.add_argument("--postgres", default="", metavar="URL", help="use new schemas instead")
    options = parser.parse_args()
    counts = (10_000, options.transactions)
    url = options.postgres
    with TemporaryDirectory(dir=options.dir) as folder:
        prefix = f"{url}{'&' if '?' in url else '?'}schema=" if url else f"{Path(folder)}/"
        places = [place_at(f"{prefix}l{uuid.uuid4().hex[:12]}") for _ in counts]
        for place, count in zip(places, counts, strict=True):
            fill(place, count)
        for name, values in (("customer", map(str, range(SEARCHES))), ("shop", ["one"] * SEARCHES)):
            pairs = [[search_ms(place, {name: value}) for place in places] for value in values]
            small, large = map(median, zip(*pairs, strict=True))
            print(  # noqa: T201
                f"{name}: {small:.2f} ms among {counts[0]:,}, {large:.2f} ms among {counts[1]:,}; "
                f"ratio {large / small:.2f}"
            )


if __name__ == "__main__":
    main()
