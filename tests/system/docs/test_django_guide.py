"""The Django guide shows its project's code, and its commands work, also under other servers."""

import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx2
import pytest

from manual import ROOT, blocks
from manual_shell import shows
from polling import WAIT_S, until
from signals import send_signal
from system.docs.django_project import PAGE, commands, prepare, private_server, project_shell, start  # noqa: F401 - fixtures

EXAMPLES = ROOT / "docs/examples"
PROJECT = EXAMPLES / "django_shop"
WRONG_FORMS = """
import pytest
from django.db import connection, transaction
from raytx import IndefiniteError
from shop.app import a_purchase, an_order, cancel, capture, place
from shop.models import Order

@pytest.mark.parametrize("flow", [cancel, capture], ids=["transact", "direct"])
def test_the_holder_is_named(orders, flow):
    assert orders.submit(place, a_purchase(1)).outcome().committed
    with transaction.atomic():
        Order.objects.update(cents=1)
        holder = f"PostgreSQL process {connection.connection.info.backend_pid})"
        handle = orders.submit(flow, an_order(1), deadline_ms=8_000)
        with pytest.raises(IndefiniteError, match="non_atomic_requests") as pending:
            handle.outcome(timeout_s=1)
        assert holder in pending.value.message
        assert holder in handle.outcome().message
"""
MAIL_FAILURES = """
from smtplib import SMTPDataError, SMTPRecipientsRefused
from unittest.mock import patch

import pytest
from raytx import Call
from shop.app import a_purchase, mail

def confirm(error):
    with patch("django.core.mail.EmailMessage.send", side_effect=error):
        return mail.perform_confirm(Call("key", "request", 1, "id", "step"), a_purchase(1))

@pytest.mark.parametrize(
    "error_of",
    [lambda code: SMTPDataError(code, b""), lambda code: SMTPRecipientsRefused({"a": (code, b"")})],
)
def test_only_a_temporary_failure_is_repeated(error_of):
    assert confirm(error_of(550)).code == "MAIL_REJECTED"
    with pytest.raises(OSError):
        confirm(error_of(451))
"""


def test_the_page_shows_the_files_of_the_project():
    for block in (*blocks("py", PAGE), *blocks("toml", PAGE)):
        name, text = block.removeprefix("# ").split("\n", 1)
        assert text in (PROJECT / name).read_text()


def test_the_flows_are_those_of_the_shop():
    def flows_of(project):
        return re.search(r"(?s)store = .*def books_balance", (project / "shop/app.py").read_text())[
            0
        ]

    assert flows_of(PROJECT) == flows_of(EXAMPLES / "shop")


def test_the_commands_work_and_pytest_leaves_the_running_site_alone(shell, server):
    port = shell.new_port()
    for command, shown in prepare(shell):
        assert shows(shell.run(command.replace("8001", port)), shown)
    shell.run("python manage.py makemigrations --check")
    shell.run(f"export RAYTX_STORE_URL={shell.environment['DATABASE_URL']}")
    assert "3 passed" in shell.run("pytest")
    assert shell.run("psql -At django_shop -c 'SELECT status FROM shop_order'") == "RESERVED\n"
    assert server.sql("SELECT count(*) FROM pg_database WHERE datname ~ 'test'") == 0
    # Commands find the settings in the deployed copy, also without the project's own files.
    shell.folder = shell.folder.rename(shell.folder.with_name("moved")).parent
    assert "audit ok" in shell.run("raytx audit")


def test_the_project_passes_raytx_test(shell):
    _, (command, shown) = commands("$ pytest")
    assert shows(shell.run(f"{command} 2>&1"), shown)


def test_a_wait_inside_a_transaction_ends_with_the_holder_of_the_lock(shell):
    (shell.folder / "tests/test_wrong.py").write_text(WRONG_FORMS)
    assert "2 passed" in shell.run("pytest -n 2 tests/test_wrong.py")


def test_a_permanent_failure_of_a_mail_is_not_repeated(shell):
    (shell.folder / "tests/test_mail.py").write_text(MAIL_FAILURES)
    assert "2 passed" in shell.run("pytest tests/test_mail.py")


def test_without_the_option_the_error_names_it(shell):
    shell.run("export DATABASE_URL=postgresql://127.0.0.1:1/dev $(cat dev.env)")
    options = "-o raytx_project=false --ds config.settings -k lost_answer"
    assert "set raytx_project = true" in shell.run(f"pytest {options}; test $? = 1")


@pytest.mark.parametrize(
    "command",
    [
        "gunicorn config.wsgi --workers 2 --threads 4 --bind 127.0.0.1:PORT",
        "gunicorn config.wsgi --workers 2 --threads 4 --preload --bind 127.0.0.1:PORT",
        "uvicorn config.asgi:application --port PORT",
    ],
    ids=["gunicorn", "preloaded", "ASGI"],
)
def test_a_web_server_sells_each_lamp_once_through_a_kill(shell, server, command):
    prepare(shell)
    port = shell.new_port()
    http = shell.enter_context(httpx2.Client(timeout=WAIT_S, trust_env=False))

    def place(number):
        def answered():
            order = {"id": f"o{number}", "sku": "lamp", "card": "visa", "email": "ada@example.com"}
            with suppress(httpx2.TransportError):
                status = http.post(f"http://127.0.0.1:{port}/orders", json=order).status_code
                return status != 503 and status
            return False

        return until(answered)

    # The web server starts while raytx is down.
    start(shell, command.replace("PORT", port))
    first = start(shell, "raytx up")
    with ThreadPoolExecutor(4) as customers:
        statuses = customers.map(place, range(16))
        assert next(statuses) == 204
        send_signal(first, signal.SIGKILL)
        first.wait(WAIT_S)
        start(shell, "raytx up")
        assert sorted(statuses) == [204] * 9 + [409] * 6
    totals = "SELECT stock, (SELECT count(*) FROM shop_order) FROM shop_product"
    assert shell.run(f"psql -At django_shop -c '{totals}'") == "0|10\n"
    assert "audit ok" in shell.run("raytx audit")


@pytest.mark.needs_ray
def test_actors_on_ray_set_django_up(shell, server):
    prepare(shell)
    shell.stop_later(shell.environment["RAYTX_DATA"])
    shell.run("raytx up --no-in-process --no-dashboard")
    order = '{"id": "o1", "sku": "lamp", "card": "visa", "email": "ada@example.com"}'
    assert "1 committed" in shell.run(f"echo '{order}' | raytx submit - --flow place")
    assert "Error: RESERVED" in shell.run("python manage.py refund o1 1 ticket 2>&1; test $? = 1")
