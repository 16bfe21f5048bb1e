"""Calls to a web service, with the envelopes and answers that a release has exchanged for them.

From the folder `tests`, with a Python that has a release installed, this stores them in the folder of that release:

    PYTHONPATH=. python -m release.envelopes COMMIT
"""

import json
import sys
import tempfile
from collections.abc import Callable, Iterable
from contextlib import contextmanager
from pathlib import Path

from raytx.testing.postgres_server import PostgresServer
from release.folders import FOLDERS
from web_services.web_banks import WebBanksRig


def linked(web, field="id"):
    entry = web.earlier(0, "entry", field)
    requests = [
        web.build_request("POST", "/entries", json={"account": 3}),
        web.build_request("POST", ["accounts", entry], json={"amount": entry}),
    ]
    return [response.json() for response in web.send_all(requests)]


CALLS = {
    "read": lambda web: web.get("/accounts/1", params={"note": "a b"}).json(),
    "write": lambda web: web.post("/accounts/1", json={"amount": 5}).json(),
    "refusal": lambda web: web.post("/accounts/1", json={"amount": -500}).json(),
    "references": linked,
    "missing_field": lambda web: linked(web, "number"),
}


@contextmanager
def banks_server():
    with PostgresServer(
        max_prepared_transactions="64", max_connections="200", fsync="off"
    ) as server:
        server.sql("CREATE ROLE finisher LOGIN")
        server.sql("CREATE ROLE app LOGIN IN ROLE finisher")
        yield server


def result_of(rig: WebBanksRig, name: str) -> list:
    return summary(rig, rig.call(CALLS[name]))


def summary(rig: WebBanksRig, outcome) -> list:
    return [outcome.code, outcome.value if outcome.committed else None, rig.balances(1)[0]]


def signature_headers(environ: dict) -> dict[str, str]:
    return {
        f"webhook-{part}": environ[f"HTTP_WEBHOOK_{part.upper()}"]
        for part in ("id", "timestamp", "signature")
    }


def recorded(rig: WebBanksRig, name: str) -> dict:
    found = {}

    def listening(environ, start_response):
        found["headers"] = signature_headers(environ)
        found["envelope"] = environ["wsgi.input"].getvalue().decode()
        found["answer"] = b"".join(rig.site.joined(environ, start_response)).decode()
        return [found["answer"].encode()]

    rig.site.faults.append(lambda deliver: deliver(listening))
    found["result"] = result_of(rig, name)
    return found


def stored(release: str, name: str = "envelopes") -> Path:
    return FOLDERS[release] / f"{name}.json"


def store(path: Path, names: Iterable[str], record: Callable[[WebBanksRig, str], dict]) -> None:
    exchanges = {}
    with banks_server() as server, tempfile.TemporaryDirectory() as scratch:
        for name in names:
            with WebBanksRig(server, Path(scratch, name)) as rig:
                exchanges[name] = record(rig, name)
    path.write_text(json.dumps(exchanges, indent=1) + "\n")


if __name__ == "__main__":
    store(stored(sys.argv[1]), CALLS, recorded)
