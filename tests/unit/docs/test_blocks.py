"""Every block of the manual has a test that runs it, or a reason why none does.

Python examples have their own list, in tests/system/docs/test_examples.py. Here, a block is
identified by a fragment of its text. The pages that belong to a project have tests of their own:
test_tutorial.py, test_shop_guide.py, test_django_guide.py and first_pages_story.py.
"""

import re

from manual import ROOT, TEXT, block_with, other_blocks

RUN_BY = {
    "system/docs/test_console_blocks.py": [
        "tracing=spans:provider",
        '"deadline_ms": 5000',
        "what is stuck?",
        "carrier is back",
        "--grafana",
        "raytx reload --data",
        "raytx pin",
        "raytx unpin",
        "raytx backup",
        "cp -a",
        "raytx reconcile\n",
        "--payments payments.csv",
        "reconcile --close",
        "curl -H @- http://127.0.0.1:8400",
        "raytx console",
        "--report report.html",
        "--report curve.html",
        "--report faults.html",
        "--report freeze.html",
        "--webhook",
        "CREATE ROLE shop",
        "--data rehearsal",
        "raytx copy --move",
        "--no-ray && raytx up",
        "loyalty.mjs",
        "-- stock.sql",
        "warehouse:sale",
    ],
    "integration/examples/test_readme.py": [
        "python travel.py",
        "up --data trip-data",
        "show trip-grace",
        "query north seats",
        "--data pay-load",
        "--report study.html",
        "shop_driver.py",
        "python order.py",
        "python freeze.py",
        "rent_with_fee",
        "python pay.py",
    ],
    "stripe_shop.py": [
        "shop_with_stripe/*.py",
        "+from .providers import Mail",
        "+    payment = await hold_with_3ds",
        "/stripe-events",
    ],
    "system/docs/test_front_page.py": ["python two_banks.py", "piano OUT_OF_STOCK"],
    "system/cli/test_dev_migrations.py": ["database_variable ="],
    "smoke/test_readme.py": ["python trip.py"],
    "integration/starting/test_ray_jobs.py": ["--submission-id raytx", "-- python job.py"],
    "integration/load_generator/test_demo.py": ["raytx demo  "],
    "system/docs/test_kubernetes.py": ["--listen $POD_IP"],
    "replicas/operations_story.py": ["CREATE ROLE web"],
    "system/docs/test_production.py": ["[Service]", "ExecReload="],
    "system/docs/test_http_page.py": ["POST / HTTP"],
    "system/docs/test_subscriptions_guide.py": ["-- accounts.sql", "raytx test subscriptions:app"],
    "system/docs/test_recipes.py": ["case-4711", "sales_report.py"],
    "stored_data/test_manual.py": ["export monday --data orders", "raytx forget", "[desk]"],
    "stored_data/test_redrive.py": ["raytx redrive"],
    "databases/development/test_guide.py": [
        "def include_name",
        "-- sales.sql",
        "python sales.py",
        "raytx test sales:app",
        "-- shelves.sql",
        "XA_RECOVER_ADMIN",
        "-- purses.sql",
        "python two_databases.py",
        "two_databases:buy",
    ],
    "databases/development/test_order_guide.py": [
        "-- store.sql",
        "raytx test purchase:app",
        "raytx test books:app",
        "+from datetime",
        "purchase:purchase --only",
        "purchase:purchase --seconds",
    ],
    "databases/development/test_moving_guide.py": [
        "-- moving.sql",
        "raytx test moving:app",
        "--app moving:app",
    ],
    "databases/mysql/test_mysql_backups.py": [
        "CLONE LOCAL",
        "--source-data",
        "SOURCE_HOST",
        "mysqlbinlog",
        "REPLICATION FILTER",
        "super_read_only",
        "RESET REPLICA",
    ],
    "web_services/test_food_guide.py": ["-- orders.sql"],
    "web_services/test_web_checks.py": ["GRANT raytx_stock"],
    "integration/examples/test_web_shop.py": ["web_shop/run.py"],
    "unit/docs/test_web_protocol_page.py": ['"claim":', '"outcome": "prepared"'],
    "integration/examples/test_sql_service_on_ray.py": ["python sell.py"],
    "unit/telemetry/test_metrics_shipped.py": ["scrape_configs"],
    "integration/failures/test_forgotten_rollbacks.py": [
        "--rollbacks-of cards --not-served --dry-run"
    ],
}
NOT_RUN = {
    "needs a Ray cluster of several machines": [
        "export RAY_AUTH_MODE",
        "ray start --head",
        "--resources",
    ],
    "needs Kubernetes or Docker": ["-- raytx status", "docker compose up"],
    "needs a PostgreSQL primary with a standby": ["target_session_attrs=standby"],
    "runs twenty failovers, which takes minutes": ["--failovers 10"],
    "installs packages, as release/slim_installation.py does": ["#subdirectory=slim"],
    "installs and runs this test suite": ["pre-commit install"],
    "shows output, not commands": ["lost 412 decisions", "7.pdf", '"transaction.committed"'],
}
MANUAL_IMPORT = re.compile(r"^from (?:manual|manual_shell|sql_example) import", re.MULTILINE)
PAGE_READ = re.compile(r'"(docs/[\w/-]+\.md)"\)\.read_text')


def unlisted(text: str) -> list[str]:
    listed = {block_with(one, text) for group in (RUN_BY | NOT_RUN).values() for one in group}
    return [block for block in other_blocks(text) if block not in listed]


def reads(source: str, fragment: str) -> bool:
    """Whether a test looks a block up by its fragment or its file's name, or reads its page."""
    name = fragment.removeprefix("python ").removeprefix("-- ").rstrip("\n")
    if MANUAL_IMPORT.search(source) and name in source:
        return True
    pages = (ROOT / page for page in PAGE_READ.findall(source))
    return any(fragment in page.read_text() for page in pages)


def test_every_block_has_a_test_or_a_reason() -> None:
    assert unlisted(TEXT) == []


def test_every_listed_test_reads_its_blocks_from_the_manual() -> None:
    sources = {test: (ROOT / "tests" / test).read_text() for test in RUN_BY}
    pairs = [(test, fragment) for test, fragments in RUN_BY.items() for fragment in fragments]
    assert [(test, one) for test, one in pairs if not reads(sources[test], one)] == []


def test_a_test_that_does_not_read_a_block_is_noticed() -> None:
    fragment = "--listen $POD_IP"
    assert reads(f"from manual import block_with\nblock_with('{fragment}')", fragment)
    assert reads('(ROOT / "docs/how-to/standby.md").read_text()', fragment)
    assert not reads(f"run('raytx up {fragment}')", fragment)
    assert not reads("from manual import block_with\nblock_with('raytx pin')", fragment)
    assert not reads('(ROOT / "docs/how-to/upgrade.md").read_text()', fragment)


def test_a_new_block_is_noticed_even_inside_a_list() -> None:
    assert unlisted(f"{TEXT}\n  ```console\n  $ raytx fly\n  ```\n") == ["  $ raytx fly\n"]
