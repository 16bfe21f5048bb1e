"""On Ray, one of three web services fails for 20 s, while ordinary requests need the others' rows.

This measures real time, so run it by name on an idle machine, with -s to see the figures.
"""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

import httpx2
import pytest
from psycopg.conninfo import make_conninfo

from databases.banks import new_database, sql
from polling import WAIT_S
from raytx import connect
from release.envelopes import banks_server
from web_services.three_banks import NAMES
from web_services.web_banks import _GRANTS, BAD_GATEWAY, Site

OUTAGE_S = 20
ORDERS = 120
ORDERS_PER_S = 4


def longest_wait_s(site, has_ended):
    longest_s = 0
    with httpx2.Client(base_url=site.url, trust_env=False, timeout=WAIT_S) as http:
        for number in count():
            response = http.post(f"/accounts/{number % 10}", json={"amount": 0}).raise_for_status()
            longest_s = max(longest_s, response.elapsed.total_seconds())
            if has_ended.wait(0.1):
                break
    return longest_s


def fail(site, kind, is_down):
    time.sleep(4)
    is_down.set()
    if kind == "502":
        site.faults += [lambda deliver: BAD_GATEWAY if is_down.is_set() else deliver()] * 9_999
    if kind == "refused":
        site.refuse_connections(OUTAGE_S)
    else:
        time.sleep(OUTAGE_S)
    is_down.clear()


@pytest.mark.parametrize("kind", ["502", "500", "refused"])
def test_an_outage_stays_where_it_is(kind, tmp_path, monkeypatch):
    charges = tmp_path / "charges"
    charges.mkdir()
    monkeypatch.setenv("CHARGES", str(charges))
    is_down = threading.Event()
    has_ended = threading.Event()
    with banks_server() as server, ExitStack() as stack:
        urls = [new_database(server) for _ in NAMES]
        sites = [stack.enter_context(Site(url, workers=24)) for url in urls]
        for name, url, site in zip(NAMES, urls, sites, strict=True):
            sql(url, _GRANTS)
            monkeypatch.setenv(f"RAYTX_{name.upper()}_URL", make_conninfo(url, user="finisher"))
            monkeypatch.setenv(f"RAYTX_{name.upper()}_BASE_URL", site.url)
        sites[2].plain.before_request(lambda: ("", 500) if is_down.is_set() else None)
        client = stack.enter_context(connect(tmp_path / "data", app="web_services.three_banks:app"))
        pool = stack.enter_context(ThreadPoolExecutor(5))
        stack.callback(has_ended.set)
        waits = [pool.submit(longest_wait_s, site, has_ended) for site in sites[:2] * 2]
        outage = pool.submit(fail, sites[2], kind, is_down)
        began_s = time.monotonic()
        for number in range(ORDERS):
            client.start("checkout", {"number": number}, key=str(number)).answer(WAIT_S)
            time.sleep(1 / ORDERS_PER_S)
        outage.result()
        ended = [client.lookup(key=str(n)).applied().answer(400) for n in range(ORDERS)]
        has_ended.set()
        wait_s = max(wait.result() for wait in waits)
        most = max(Counter(path.stem for path in charges.iterdir()).values())
        print(  # noqa: T201
            f"\n{kind}: waited {wait_s:.1f} s, {most} charges, {time.monotonic() - began_s:.0f} s"
        )
        assert all(outcome.committed for outcome in ended)
        assert [sql(url, "SELECT count(*) FROM entries") for url in urls] == [ORDERS] * 3
        assert wait_s <= 4
        assert most <= 5
