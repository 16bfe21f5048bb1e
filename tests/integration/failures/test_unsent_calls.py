"""A call counts as unsent only if it could not connect, and can have sent nothing before."""

import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import pytest

from integration.keyless_app import UNSEEN, UNSEEN_AWAITED, VISIBLE, VISIBLE_AWAITED
from integration.set_ups import SET_UPS, deployed
from polling import WAIT_S, until
from raytx import TransactionQuery

APP = "integration.keyless_app:app"


@contextmanager
def bank(paid):
    """Yield the ports of a bank that lists its payouts, and one that refuses connections."""

    class Paying(BaseHTTPRequestHandler):
        def do_GET(self):
            paid.append(self.path.lstrip("/"))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            pass

    pay = grpc.unary_unary_rpc_method_handler(lambda way, _: paid.append(way.decode()) or b"")
    handlers = [grpc.method_handlers_generic_handler("bank", {"pay": pay})]
    compiled = grpc.server(ThreadPoolExecutor(1), handlers)
    with ThreadingHTTPServer(("127.0.0.1", 0), Paying) as server, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        ports = {"bank": server.server_port, "grpc_bank": compiled.add_insecure_port("127.0.0.1:0")}
        compiled.start()
        try:
            yield ports, closed.getsockname()[1]
        finally:
            compiled.stop(0).wait()
            server.shutdown()


@pytest.mark.parametrize("set_up", SET_UPS)
def test_only_a_call_that_can_have_sent_nothing_is_repeated(set_up, request, tmp_path, postgres):
    visible = [*VISIBLE, *VISIBLE_AWAITED]
    every = [*visible, *UNSEEN, *UNSEEN_AWAITED]
    if set_up != "on Ray":
        every.remove("ray")
    paid = []

    def tries(folder):
        return {file.name: file.stat().st_size for file in (tmp_path / folder).iterdir()}

    def parked():
        found = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
        return {one.key: step.code for one in found for step in one.parked_steps}

    def start(folder, ways, **more):
        (tmp_path / folder).mkdir()
        for way in ways:
            payout = {"way": way, "receipts": closed, "tries": str(tmp_path / folder), **more}
            client.start("pay_out", payout, key=f"{folder}/{way}").answer(WAIT_S)

    with bank(paid) as (ports, closed), deployed(APP, set_up, request) as client:
        start("refused", visible)
        start("paid", every, **ports, database=postgres.url)
        until(lambda: len(parked()) >= len(every) or max(tries("paid").values(), default=0) > 1)
        assert tries("paid") == dict.fromkeys(every, 1)
        until(lambda: Counter(paid), Counter({*every, "gather?again"} - {"psycopg"}))
        repeated = lambda: [way for way, count in tries("refused").items() if count > 2]  # noqa: E731
        until(lambda: len(repeated()) + len(parked()) >= len(visible) + len(every))
        assert parked() == {f"paid/{way}": "E_KEY_FORGOTTEN" for way in every}
