"""The Django template serves orders under uWSGI, and its mail handler leaves no connection open.

This needs the packages `uwsgi` and `psycopg-pool`.
"""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx2
import pytest

from polling import WAIT_S, until
from signals import send_signal
from system.docs.django_project import prepare, private_server, project_shell, start  # noqa: F401 - fixtures

ORDERS = 60
POOL_SIZE = 4
# The master makes the client and uses it, before it forks the workers.
EARLY_CLIENT = """
from shop import deployment
deployment.client().transactions().answer()
"""
READING_MAIL = """
from django.db import connection

class Mail(Mail):
    def perform_confirm(self, call: Call, purchase: Purchase) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SET application_name = 'mail'")
            cursor.execute("INSERT INTO mails VALUES (%s) ON CONFLICT DO NOTHING", [purchase.id])
"""
DATABASE_OPTIONS = {
    "plain": "{}",
    "persistent": '{"CONN_MAX_AGE": None}',
    "pool": '{"OPTIONS": {"pool": True}}',
}
OF_MAIL = "FROM pg_stat_activity WHERE application_name = 'mail'"


def append(file, text):
    file.write_text(file.read_text() + text)


@pytest.mark.parametrize("kind", DATABASE_OPTIONS)
def test_uwsgi_serves_orders_and_no_connection_is_left(shell, server, kind):
    def sql(statement):
        return shell.run(f'psql -At django_shop -c "{statement}"').strip()

    def place(number):
        order = {"id": f"o{number}", "sku": "lamp", "card": "visa", "email": "ada@example.com"}
        with suppress(httpx2.ConnectError):
            return http.post(f"http://127.0.0.1:{port}/orders", json=order).status_code
        return None

    prepare(shell)
    sql("UPDATE shop_product SET stock = 1000; CREATE TABLE mails (id text PRIMARY KEY)")
    append(shell.folder / "config/wsgi.py", EARLY_CLIENT)
    append(shell.folder / "shop/mail.py", READING_MAIL)
    append(shell.folder / "config/settings.py", f'DATABASES["default"] |= {DATABASE_OPTIONS[kind]}')
    port = shell.new_port()
    # uWSGI closes each connection without saying so.
    limits = httpx2.Limits(max_keepalive_connections=0)
    http = shell.enter_context(httpx2.Client(timeout=WAIT_S, trust_env=False, limits=limits))
    start(shell, "raytx up")
    until(lambda: "serving" in (shell.folder / "output.txt").read_text())
    options = "--master --die-on-term --need-app --processes 2 --threads 4"
    uwsgi = start(shell, f"uwsgi {options} --module config.wsgi --http-socket 127.0.0.1:{port}")

    assert until(lambda: place(0)) == 204
    with ThreadPoolExecutor(8) as customers:
        assert set(customers.map(place, range(1, ORDERS))) == {204}
    until(lambda: sql("SELECT count(*) FROM mails"), str(ORDERS))
    sql(f"SELECT pg_terminate_backend(pid) {OF_MAIL}")
    assert place(ORDERS) == 204
    until(lambda: sql("SELECT count(*) FROM mails"), str(ORDERS + 1))
    until(lambda: int(sql(f"SELECT count(*) {OF_MAIL}")) <= (POOL_SIZE if kind == "pool" else 0))

    send_signal(uwsgi, signal.SIGTERM)
    assert uwsgi.wait(WAIT_S) == 0
    assert "NO MERCY" not in (shell.folder / "output.txt").read_text()
    assert "audit ok" in shell.run("raytx audit")
