"""The two banks of `databases.banks` as web apps, behind gateways that can misbehave."""

import io
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import override
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import flask
import psycopg
import sqlalchemy
from opentelemetry.sdk.trace import TracerProvider
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from databases.banks import BanksRig, sql
from raytx import Refused, Web, WebService
from raytx_web import Join

SECRET = "whsec_" + "c2VjcmV0" * 4
_GRANTS = """
GRANT CREATE ON SCHEMA public TO finisher;
GRANT ALL ON accounts, entries, entries_id_seq TO app"""


class WebBank(WebService):
    """`transact_call` runs the function that a test has put in `scripts`."""

    refusals = {409: "NO_FUNDS"}

    def __init__(self, name: str, url, base_url) -> None:
        self.name = name
        self.scripts = {}
        super().__init__(url, base_url=base_url, secret=SECRET)

    def transact_add(self, web: Web, request: tuple[int, int]) -> int:
        return web.post(["accounts", request[0]], json={"amount": request[1]}).json()["balance"]

    def transact_read(self, web: Web, account: int) -> int:
        return web.get(["accounts", account]).json()["balance"]

    def transact_call(self, web: Web, script: str) -> str | Refused:
        result = self.scripts[script](web)
        return result if isinstance(result, Refused) else str(result)


def bank_app(engine, seen: list) -> flask.Flask:
    """An app that knows nothing of raytx. Like many, it answers 400 for any database error."""
    app = flask.Flask(__name__)
    request = flask.request

    def value(statement: str, **values):
        with engine.begin() as db:
            return db.execute(sqlalchemy.text(statement), values).scalar()

    @app.before_request
    def note():
        seen.append((f"{request.method} {request.path}", dict(request.headers)))

    @app.get("/accounts/<int:account>")
    def read(account):
        return {"balance": value("SELECT balance FROM accounts WHERE id = :id", id=account)}

    @app.post("/accounts/<int:account>")
    def add(account):
        update = "UPDATE accounts SET balance = balance + :amount WHERE id = :id RETURNING balance"
        left = value(update, id=account, amount=request.json["amount"])
        return ({"balance": left}, 200) if left >= 0 else ("not enough", 409)

    @app.post("/entries")
    def enter():
        insert = "INSERT INTO entries (account) VALUES (:account) RETURNING id"
        return {"entry": {"id": value(insert, account=request.json["account"])}}, 201

    @app.post("/status/<int:status>")
    def answer(status):
        value("UPDATE accounts SET balance = 0 WHERE id = 0 RETURNING id")
        return "as asked", status

    @app.errorhandler(sqlalchemy.exc.DBAPIError)
    def refuse(_error):
        return "bad request", 400

    return app


def tracer_provider(_actor, _data):
    return TracerProvider(shutdown_on_exit=False)


class _Quiet(WSGIRequestHandler):
    @override
    def log_message(self, *_):
        pass


class _Server(WSGIServer):
    """Serves with a fixed number of synchronous workers."""

    request_queue_size = 64
    workers: ThreadPoolExecutor

    @override
    def process_request(self, request, address):
        served = self.workers.submit(super().process_request, request, address)
        # The handler raises if its client has been killed.
        served.add_done_callback(lambda _: request.close())


class Site(ExitStack):
    """A bank's app. Each function in `faults` takes the place of `deliver` for one envelope."""

    def __init__(self, url: str, workers: int = 8, tls=None) -> None:
        super().__init__()
        login = make_conninfo(url, user="app")
        self.engine = engine = sqlalchemy.create_engine(
            "postgresql+psycopg://", creator=lambda: psycopg.connect(login), pool_size=workers
        )
        self.callback(engine.dispose)
        self.seen = []
        self.envelopes = []
        self.faults = []
        self.plain = bank_app(engine, self.seen)
        self.joined = Join(self.plain, engine=engine, secret=SECRET)
        self.callback(self.joined.close)
        self._server = server = self.enter_context(_Server(("127.0.0.1", 0), _Quiet))
        server.workers = self.enter_context(ThreadPoolExecutor(workers))
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.set_app(self._serve)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.callback(server.shutdown)
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{server.server_port}"

    @property
    def requests(self) -> list[str]:
        return [request for request, _ in self.seen]

    @property
    def names(self) -> list[str]:
        """The name under which each writing envelope was to be prepared."""
        return [one["prepare"]["name"] for one in self.envelopes if one["prepare"]]

    def refuse_connections(self, seconds: float) -> None:
        server = self._server
        server.shutdown()
        server.socket.close()
        time.sleep(seconds)
        server.socket = socket.create_server(server.server_address)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()

    def _serve(self, environ, start_response):
        if "/_raytx/" not in environ["PATH_INFO"]:
            return self.joined(environ, start_response)
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        self.envelopes.append(json.loads(body))
        if not self.faults:
            return self.joined(environ | {"wsgi.input": io.BytesIO(body)}, start_response)

        def deliver(app=self.joined, content=body):
            head = []
            written = []
            given = environ | {"wsgi.input": io.BytesIO(content)}
            parts = app(
                given, lambda status, headers, *_: head.extend((status, headers)) or written.append
            )
            return *head, b"".join([*written, *parts])

        status, headers, content = self.faults.pop(0)(deliver)
        start_response(status, [one for one in headers if one[0].lower() != "content-length"])
        return [content]


BAD_GATEWAY = "502 Bad Gateway", [], b""


def lose_response(deliver):
    deliver()
    return BAD_GATEWAY


class WebBanksRig(BanksRig):
    east: WebBank
    west: WebBank

    def __init__(self, server, data) -> None:
        super().__init__(server, data)
        for url in self.urls:
            sql(url, _GRANTS)
            self.callback(self._drop, url)
        self.sites = [self.enter_context(Site(url)) for url in self.urls]
        self.site = self.sites[0]
        self.east, self.west = (
            WebBank(name, make_conninfo(url, user="finisher"), site.url)
            for name, url, site in zip(("east", "west"), self.urls, self.sites, strict=True)
        )
        self.callback(self.stop)

    def call(self, script, **options):
        """Run a flow whose only step calls a function with the client of the east bank."""

        async def call(tx):
            return await tx.step("east.call", "script", **options)

        self.east.scripts["script"] = script
        return self.run(call)

    def _drop(self, url: str) -> None:
        # A database stays if its test has left a prepared transaction.
        with suppress(psycopg.Error):
            self.server.sql(f"DROP DATABASE {conninfo_to_dict(url)['dbname']} (FORCE)")
