"""The manual's shop keeps its books to the cent, with Stripe's own SDK against `localstripe`.

15 % of the writes meet a fault, raytx is killed five times, and it is finally down until the
provider has forgotten its keys. Run this with `pytest -s`.
"""

import hashlib
import hmac
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx2

from child_processes import ChildProcess
from manual import ROOT
from polling import WAIT_S, until
from raytx.testing.postgres_server import PostgresServer
from signals import send_signal
from stripe_shop import shell_with_stripe

ORDERS = 90
KILLS = 5
FAULTS = ("500 before", "500 after", "lost answer")
# This stands for Stripe's 24 hours.
KEYS_KEPT_S = 40
WEBHOOK_SECRET = "not-a-real-secret"
CARDS = {"visa": "4242424242424242", "declined": "4000000000000341", "3ds": "4000002760003184"}
# What each customer does after ordering, with the card.
PLANS = [
    ("visa", "capture"),
    ("visa", "refund"),
    ("3ds", "refund"),
    ("visa", "cancel"),
    ("visa", "lapse"),
    ("visa", "keep"),
    ("declined", ""),
    ("3ds", "fail"),
    ("visa", "refund"),
]


class StripeStory:
    def __init__(self, shell):
        self.shell = shell
        self.http = shell.enter_context(httpx2.Client(timeout=WAIT_S, trust_env=False))
        self.server = shell.enter_context(PostgresServer(fsync="off"))
        stripe_port = shell.new_port()
        web_port = shell.new_port()
        self.stripe_url = f"http://127.0.0.1:{stripe_port}"
        self.web_url = f"http://127.0.0.1:{web_port}"
        shell.environment |= {
            "PGHOST": os.fspath(self.server.directory),
            "PGUSER": "postgres",
            "DATABASE_URL": "postgresql:///shop",
            "RAYTX_DATA": "postgresql:///shop",
            "PROVIDER_URL": "http://fake",
            "STRIPE_URL": self.stripe_url,
            "STRIPE_SECRET_KEY": "unused",
            "STRIPE_WEBHOOK_SECRET": WEBHOOK_SECRET,
            "COLUMNS": "500",
        }
        module = shell.folder / "shop/stripe_cards.py"
        source = module.read_text()
        assert "24 * 3_600_000" in source
        module.write_text(source.replace("24 * 3_600_000", f"{KEYS_KEPT_S} * 1_000"))
        shell.run("createdb shop && alembic upgrade head")
        self.sql("UPDATE products SET stock = 1000")
        script = ROOT / "tests/providers/stripe_server.py"
        self.spawn(sys.executable, script, stripe_port, str(KEYS_KEPT_S))
        self.spawn("uvicorn", "shop.api:api", "--host", "127.0.0.1", "--port", web_port)
        self.start()
        until(lambda: self.request("POST", f"{self.stripe_url}/control/books", json={}))

    def spawn(self, *command):
        with (self.shell.folder.parent / "output.txt").open("a") as output:
            options = {"cwd": self.shell.folder, "env": self.shell.environment}
            process = ChildProcess(command, stdout=output, stderr=subprocess.STDOUT, **options)
        self.shell.enter_context(process)
        self.shell.callback(process.terminate)
        return process

    def start(self):
        self.raytx = self.spawn("raytx", "up", "--in-process", "--app", "shop.app:app")

    def kill(self):
        assert self.raytx.poll() is None
        send_signal(self.raytx, signal.SIGKILL)
        self.raytx.wait(WAIT_S)

    def sql(self, statement):
        lines = self.shell.run(f'psql -At shop -c "{statement}"').splitlines()
        return [line.split("|") for line in lines]

    def request(self, method, url, **options):
        with suppress(httpx2.TransportError):
            response = self.http.request(method, url, **options)
            return response.status_code != 503 and response
        return None

    def stripe(self, method, **arguments):
        response = self.http.post(f"{self.stripe_url}/control/{method}", json=arguments)
        return response.raise_for_status().json()

    def post(self, path, key="1", **body):
        options = {"json": body, "headers": {"Idempotency-Key": key}}
        response = until(lambda: self.request("POST", self.web_url + path, **options))
        assert response.status_code < 500, response.text
        return response

    def status(self, name):
        return self.http.get(f"{self.web_url}/orders/{name}").json().get("status")

    def writes(self):
        books = self.stripe("books")
        return sum(books.get(kind, 0) for kind in ("none", *FAULTS))

    def send_webhook(self, intent):
        event = {"id": f"evt_{intent['id']}", "object": "event", "data": {"object": intent}}
        body = json.dumps(event)
        at_s = int(time.time())
        mac = hmac.new(WEBHOOK_SECRET.encode(), f"{at_s}.{body}".encode(), hashlib.sha256)
        headers = {"Stripe-Signature": f"t={at_s},v1={mac.hexdigest()}"}
        url = f"{self.web_url}/stripe-events"
        until(lambda: self.request("POST", url, content=body, headers=headers)).raise_for_status()

    def place(self, name, kind, *, authenticates=True):
        card = self.stripe("card", number=CARDS[kind])
        purchase = {"id": name, "sku": "lamp", "card": card, "email": "ada@example.com"}
        response = self.post("/orders", **purchase)
        if secret := response.json().get("client_secret"):
            reference = secret.partition("_secret_")[0]
            intent = self.stripe("authenticate", reference=reference, success=authenticates)
            # The webhook may come before or after the page posts the order again.
            if int(name[1:]) % 2:
                self.send_webhook(intent)
            assert not self.post("/orders", **purchase).json().get("client_secret")
            self.send_webhook(intent)
        return self.post("/orders", **purchase).is_success

    def shop(self, number):
        name = f"o{number}"
        kind, plan = PLANS[number % len(PLANS)]
        if not self.place(name, kind, authenticates=plan != "fail"):
            return "not placed"
        assert plan not in ("", "fail")
        if plan == "cancel":
            self.post("/cancels", id=name)
        if plan == "lapse":
            ((reference,),) = self.sql(f"SELECT payment FROM orders WHERE id = '{name}'")
            self.stripe("lapse", reference=reference)
        if plan in ("capture", "refund", "lapse"):
            self.post("/captures", id=name)
            until(lambda: self.status(name) in ("PAID", "UNPAID"))
        if plan == "refund":
            for key in "12":
                self.post("/refunds", key, id=name, cents=700)
        return self.status(name)

    def unfinished(self, *filters):
        words = " ".join(("raytx list --state open --no-sleeping --json", *filters))
        return json.loads(self.shell.run(words))["transactions"]

    def follow_advice(self, commands):
        """Answer for each forgotten key, and return whether everything has ended."""
        for one in self.unfinished("--code", "E_KEY_FORGOTTEN"):
            shown = self.shell.run(f"raytx show {one['transaction']}")
            if key := re.search(r"its call\.reference is (\S+),", shown):
                is_refunded = key[1] in self.stripe("books")["refunded_steps"]
                answer = "has taken effect" if is_refunded else "has not"
                command = re.search(f"{answer}: `(.*?)`", shown)[1]
                self.shell.run(command)
                commands[command.split()[1]] += 1
        return not self.unfinished()


def test_the_books_match_to_the_cent(postgres_installed, tmp_path):
    with shell_with_stripe(tmp_path, has_3ds=True) as shell:
        story = StripeStory(shell)
        assert story.shop(0) == "PAID"
        story.stripe("set", fault_share=0.15)
        with ThreadPoolExecutor(6) as customers:
            ends = customers.map(story.shop, range(1, ORDERS))
            for _ in range(KILLS):
                writes = story.writes()
                until(lambda writes=writes: story.writes() > writes + ORDERS // 3)
                story.kill()
                story.start()
            statuses = Counter(ends)

        # A refund is paid but answered with 500, and raytx is down until its key has expired.
        story.stripe("set", fails_after_refund=True)
        story.post("/refunds", "last", id="o0", cents=1_000).raise_for_status()
        until(lambda: story.stripe("books")["is_down"])
        story.kill()
        time.sleep(KEYS_KEPT_S + 1)
        story.stripe("set", is_down=False, fault_share=0)
        story.start()
        until(lambda: story.unfinished("--code", "E_KEY_FORGOTTEN"))
        until(lambda: "serving" in shell.run("raytx status --json || true"))
        commands = Counter()
        until(lambda: story.follow_advice(commands))

        books = story.stripe("books")
        intents = books.pop("intents")
        rows = story.sql("SELECT payment, status, cents - refunded FROM orders")
        paid = {payment: int(cents) for payment, status, cents in rows if status == "PAID"}
        reserved = {payment for payment, status, _ in rows if status == "RESERVED"}
        by_status = {
            status: {key: one["cents"] for key, one in intents.items() if one["status"] == status}
            for status in ("succeeded", "requires_capture", "requires_action")
        }
        assert {key: cents for key, cents in by_status["succeeded"].items() if cents} == paid
        assert by_status["requires_capture"].keys() == reserved
        assert by_status["requires_action"] == {}
        assert commands["resolve"] > 0
        assert "other parameters" not in books
        assert all(books[kind] for kind in (*FAULTS, "replayed 500"))
        assert len(paid) > ORDERS // 3
        del books["refunded_steps"]
        print(f"\n{sum(paid.values())} cents match", statuses, commands, books, sep="\n")  # noqa: T201
