"""The commands in the guides succeed, with local paths, ports and hosts and with shorter runs."""

import json
import shlex
import shutil

import pytest

from integration.user_programs import run_raytx
from manual import EXAMPLES, ROOT, block_with, patched
from manual_shell import Shell
from raytx import connect
from raytx.testing.postgres_server import PostgresServer

# The operators' guides mention rentals and a parked shipment, so this app has both.
ORDERS_APP = """
import approvals
from pydantic import BaseModel
from raytx import App, Flow, Refused, Service, Tx

class Shipping(Service):
    name = "shipping"

    def perform_ship(self, state, request: str) -> str | Refused:
        return Refused("NO_CARRIER")

class Order(BaseModel):
    order_id: str

async def place(tx: Tx, order: Order) -> None:
    tx.after_commit("shipping.ship", order.order_id)

order = Flow(name="place_order", input=Order, run=place, services=[Shipping()])
app = App([*order.services, *approvals.app.services], [order, *approvals.app.flows])
"""


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as session:
        yield session


@pytest.mark.needs_ray
def test_an_operator_runs_repairs_deploys_and_restores(shell, tmp_path):
    (tmp_path / "trips.py").write_text(ORDERS_APP)
    shell.stop_later("orders")
    shell.follow("tracing=spans:provider", {"--set": "--app trips:app --set"})
    assert list(tmp_path.glob("orders/spans-*.json"))

    # On a slow host, a deployment's first order can miss the manual's deadline.
    order = block_with('"deadline_ms": 5000').replace("5000", "120000")
    (tmp_path / "order.json").write_text(order)
    shell.run("raytx submit order.json --data orders")
    shell.run("until raytx list --parked --json --data orders | grep order-77; do :; done")
    assert "NO_CARRIER" in shell.follow("what is stuck?")
    shell.follow("carrier is back")
    shell.follow("--grafana")
    assert json.loads((tmp_path / "raytx.json").read_text())["panels"]

    upgrade = (ROOT / "docs/how-to/upgrade.md").read_text()
    (tmp_path / "approvals.py").write_text(patched(EXAMPLES["approvals"], upgrade))
    # Only a deployment on Ray can reload.
    shell.run("raytx down --data orders && raytx up --data orders")
    shell.follow("raytx reload --data")
    shell.follow("raytx pin")
    shell.follow("raytx unpin")

    shell.follow("raytx backup", {"/backups/": ""})
    shell.run("raytx down --data orders")
    shell.stop_later("orders-restored")
    shell.follow("cp -a", {"/backups/": "", "/srv/shop/": ""})
    shell.run("raytx up --in-process")
    assert "lost window" in shell.follow("raytx reconcile\n")
    assert "is closed" in shell.follow("reconcile --close", {"--close": "--close --yes"})
    assert "4711" in shell.run("raytx acts --json --data orders-restored")


def test_an_export_names_a_lost_payment(shell, tmp_path):
    shell.run("raytx up --in-process --data pay-data --app cards:app")
    run_raytx(tmp_path, "backup", "pay-restored", "--data", "pay-data")
    run_raytx(tmp_path, "down", "--data", "pay-data")
    shell.run("export RAYTX_DATA=pay-restored")
    shell.run("raytx up --in-process")
    (tmp_path / "payments.csv").write_text(f"Description,Status\n{'e' * 32}-charge,Paid\n")
    assert "1 lost order" in shell.follow("--payments payments.csv", {"TIME": "1h --yes"})


def test_the_charges_are_served(shell):
    shell.run("raytx up --in-process --data pay-data --app cards:app")
    port = shell.new_port()
    assert '"status":"COMMITTED"' in shell.follow(
        "curl -H @- http://127.0.0.1:8400", {"8400": port, "&": f"--port {port} &"}
    )


def test_the_shop_is_watched_and_loaded(postgres_url, tmp_path):
    data = shlex.quote(postgres_url)
    shop = connect(postgres_url, app="raytx.actors.shop:app", in_process=True)
    with shop, Shell(tmp_path) as shell:
        port = shell.new_port()
        shell.follow("raytx console", {"orders --open": f"{data} --port {shell.new_port()} &"})
        shell.follow("--report report.html", {"D --duration 10 --warm-up 2": f"{data} --orders 20"})
        assert json.loads((tmp_path / "result.json").read_text())["committed"] == 20
        shorter = {"--data D": f"--data {data} --orders 20", "--shards 1,2": ""}
        assert "ok in all 4 runs" in shell.follow("--report curve.html", shorter)
        shell.follow(
            "--webhook",
            {
                "shop-data": data,
                "https://shop.example": f"http://127.0.0.1:{port}",
                "/returns": f"/returns --port {shell.new_port()} &",
            },
        )


def test_a_sweep_over_faults_and_a_timeline_write_their_reports(postgres_url, shell):
    data = f"--data {shlex.quote(postgres_url)}"
    shorter = {"--data D --rate 100": f"{data} --in-process --orders 5 --lines 1"}
    assert "ok in all 6 runs" in shell.follow("--report faults.html", shorter)
    shorter = {
        "100 --duration 30": "20 --duration 4 --in-process",
        "5s..10s:freeze": "0s..2s:partition",
    }
    shorter |= {"15s..25s": "2s..4s", "--data D": data}
    assert "backlog" in shell.follow("--report freeze.html", shorter)
    assert (shell.folder / "orders.csv").read_text().startswith("run,key,flow,")


@pytest.mark.needs_ray
def test_a_rehearsal_moves_to_postgresql(postgres_installed, shell):
    server = shell.enter_context(PostgresServer())
    for statement in block_with("CREATE ROLE shop").splitlines():
        server.sql(statement)
    url = f"postgresql://shop@/orders?host={server.directory}"
    shell.stop_later("orders")
    shell.stop_later(url)
    shell.follow("--data rehearsal", {"rehearsal": "orders"})
    shell.follow("raytx copy --move", {"postgresql://shop@db/orders": url})
    shell.run(f"raytx down --data {url}")
    shell.follow(
        "--no-ray && raytx up", {"postgresql://shop@db.example.org/orders": url, " && ": "\n$ "}
    )
    assert "payment" in shell.run("raytx status")


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node")
def test_points_are_redeemed_at_the_node_participant(postgres_url, shell, tmp_path):
    port = shell.new_port()
    (tmp_path / "points.py").write_text(EXAMPLES["points"].replace("8700", port))
    data = f"--data {shlex.quote(postgres_url)}"
    shell.follow("loyalty.mjs", {"8700": port, "docs/": f"{ROOT}/docs/", "--data points": data})
    assert "ann" in (tmp_path / "points.ledger").read_text()


def test_the_warehouse_passes_raytx_test(postgres_installed, shell, tmp_path):
    server = shell.enter_context(PostgresServer(fsync="off"))
    (tmp_path / "stock.sql").write_text(block_with("-- stock.sql"))
    local = {"postgresql://shop@localhost/shop": f"{server.url} --only simulator --seeds 5"}
    assert "simulator" in shell.follow("warehouse:sale", local)
