"""Compare a shop that has ten million spent keys with a new one: `python -m benchmarks.spent_keys`.

In each run, a shop takes a burst of orders. Its clock then skips ahead until they have expired, and
it takes one order at a time while the purge turns them into spent keys.
"""

import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.ageing import ENGINES, PURGE_EVERY_S
from benchmarks.paired_runs import Figures, compare, parser_for, say
from raytx import Handle
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.sqlite.disk import REAL_FILES
from tests.aged_shop import PATIENCE_S, AgedShop

WARM_UP_ORDERS: Final = 200
BURST_ORDERS: Final = 200
# The retention period, and the time until PostgreSQL's partition of the last day can be dropped.
EXPIRY_DAYS: Final = 10
# The digests come in random order, as real ones do, so that the pages are not unusually full.
_FILL_SQLITE: Final = """
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)
INSERT INTO raytx_spent_keys SELECT randomblob(16), 20000, '' FROM numbers"""
_FILL_POSTGRES: Final = """
INSERT INTO raytx.raytx_spent_keys
SELECT uuid_send(gen_random_uuid()), 20000, '' FROM generate_series(1, {keys})"""


def fill(shop: AgedShop, keys: int) -> float:
    """Give a stopped shop that many spent keys, and return the bytes for each."""
    before = shop.stored_bytes()
    if shop.is_on_postgres:
        shop.server.sql(_FILL_POSTGRES.format(keys=keys))
        shop.server.sql("VACUUM ANALYZE raytx.raytx_spent_keys")
        shop.server.sql("CHECKPOINT")
    else:
        with closing(REAL_FILES.connect(Path(shop.data, "log", "log.sqlite"), "rw")) as log:
            log.execute("PRAGMA cache_size = -1000000")
            log.execute(_FILL_SQLITE, [keys])
    return (shop.stored_bytes() - before) / keys


def measure(shop: AgedShop, orders: int) -> Figures:
    with shop.prepared(), shop.deployed(PURGE_EVERY_S):
        _place(shop, WARM_UP_ORDERS)
        before_s = time.process_time() + shop.server.cpu_s()
        last_key = _place(shop, orders)
        cpu_s = time.process_time() + shop.server.cpu_s() - before_s
        latencies_ms = _place_during_purge(shop, last_key)
    return {
        "CPU of raytx and PostgreSQL, ms/order": cpu_s * 1_000 / orders,
        "median during the purge, ms": median(latencies_ms),
        "slowest during the purge, ms": max(latencies_ms),
    }


def _place(shop: AgedShop, orders: int) -> str:
    """Place orders in bursts, and return the last key."""
    for _ in range(orders // BURST_ORDERS):
        handles = [_submit(shop) for _ in range(BURST_ORDERS)]
        for handle in handles:
            _require_commit(handle)
    return handles[-1].key


def _place_during_purge(shop: AgedShop, last_key: str) -> list[float]:
    for _ in range(EXPIRY_DAYS):
        shop.next_day()
        _require_commit(_submit(shop))
    latencies_ms: list[float] = []
    until_s = time.monotonic() + PATIENCE_S
    while not (latencies_ms and _has_expired(shop, last_key)):
        if time.monotonic() > until_s:
            raise TimeoutError(f"{last_key} has not expired")
        for _ in range(BURST_ORDERS):
            began_s = time.perf_counter()
            _require_commit(_submit(shop))
            latencies_ms.append((time.perf_counter() - began_s) * 1_000)
    return latencies_ms


def _submit(shop: AgedShop) -> Handle:
    shop.diary.orders += 1
    number = shop.diary.orders
    return shop.client.submit("renew", {"number": number}, key=f"renewal/{number}")


def _require_commit(handle: Handle) -> None:
    outcome = handle.outcome(PATIENCE_S)
    if not outcome.committed:
        raise RuntimeError(f"an order has aborted: {outcome}")


def _has_expired(shop: AgedShop, key: str) -> bool:
    with closing(LogReader(place_at(shop.data).read_log())) as log:
        return log.by_key(key) is None and log.spent(key) is not None


def run(folder: Path, engine: str, keys: int, orders: int, pairs: int) -> None:
    shops = {
        name: AgedShop(folder / f"{engine}-{name}", is_on_postgres=engine == "postgres")
        for name in ("old", "new")
    }
    with ExitStack() as stack:
        for shop in shops.values():
            stack.enter_context(shop.server)
            with shop.prepared(), shop.deployed():
                shop.order()
        say(f"{engine}: {fill(shops['old'], keys):.1f} bytes for each of {keys:,} spent keys")
        compare({name: partial(measure, shop, orders) for name, shop in shops.items()}, pairs)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--only", choices=ENGINES)
    parser.add_argument("--keys", type=int, default=10_000_000, help="the old shop's spent keys")
    parser.add_argument("--orders", type=int, default=10_000, help="the orders of each run")
    options = parser.parse_args()
    with TemporaryDirectory(dir=options.dir) as temporary:
        # Under root, the server runs as another user.
        Path(temporary).chmod(0o755)
        for engine in [options.only] if options.only else ENGINES:
            run(Path(temporary).resolve(), engine, options.keys, options.orders, options.pairs)


if __name__ == "__main__":
    main()
