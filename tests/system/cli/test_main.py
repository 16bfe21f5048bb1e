from __future__ import annotations

import json
import time

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.actors.shop import app as shop
from raytx.admin.typed_times import parse_time
from raytx.cli.lifecycle import parse_settings
from raytx.definitions.settings import LogLevel
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.telemetry.event_log import configure_logging, log_event
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun, Decided, Decision, Ended
from unit.console.site import transaction_id, usual_records, write_log

# 2025-11-22T18:40:00Z
BEGAN_MS = 1_763_836_800_000
OLDER = make_id(BEGAN_MS, 7, 1, 1)
NEWER = make_id(BEGAN_MS + 60_000, 7, 1, 2)
BOOKS = {"stock": [{"sku": "A1", "quantity": 10}], "accounts": []}


@pytest.fixture
def run():
    runner = CliRunner()
    commands = build_cli("raytx.actors.shop:app")
    return lambda *arguments, **more: runner.invoke(
        commands, [str(one) for one in arguments], **more
    )


@pytest.fixture
def data(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    directory.prepare()
    directory.create_stores(shop.by_service)
    return directory.path


@pytest.fixture
def with_transactions(data):
    """Log one aborted and one committed transaction, without any ledger rows."""
    store = LogStore(
        SqliteLogTables(DataDirectory(data).log_path, "run"), "run", 7 * 24 * 3_600_000
    )
    store.take(
        TakeRequest(
            schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
        ),
        BEGAN_MS,
    )
    records = []
    for number, transaction in enumerate((OLDER, NEWER)):
        records.append(
            Begun(
                transaction,
                f"tok_key_{number}",
                b"f" * 16,
                "open_books",
                version=1,
                input=b"\x80",
                began_ms=BEGAN_MS,
                deadline_ms=BEGAN_MS + 1,
                duration_ms=1,
                business_key=f"order-{number}",
            )
        )
    records += [
        Decided(
            OLDER,
            Decision.ABORT,
            BEGAN_MS,
            "OUT_OF_STOCK",
            "none of A1",
            "inventory",
            "receive",
            attempts=1,
        ),
        Decided(NEWER, Decision.COMMIT, BEGAN_MS),
        Ended(OLDER, BEGAN_MS),
        Ended(NEWER, BEGAN_MS),
    ]
    store.append(
        [
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=1,
                records=[EpochRecord(1, record) for record in records],
            )
        ],
        BEGAN_MS,
    )
    store.close()
    return data


def listed(result):
    assert result.exit_code == 0, result.stderr
    return [one["transaction"] for one in json.loads(result.stdout)["transactions"]]


def test_list_shows_the_newest_first_with_whole_keys(run, with_transactions):
    result = run("list", "--data", with_transactions, "--json")
    assert listed(result) == [NEWER, OLDER]
    first = json.loads(result.stdout)["transactions"][0]
    assert first["state"] == "committed"
    assert first["saga"] == "open_books"
    assert first["business_key"] == "order-1"
    assert first["key"] == "tok_key_1"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--state", "aborted"], [OLDER]),
        (["--state", "COMMITTED"], [NEWER]),
        (["--state", "open"], []),
        (["--code", "OUT_OF_STOCK"], [OLDER]),
        (["--key", "order-1"], [NEWER]),
        (["--key", "tok_key_0"], [OLDER]),
        (["--service", "inventory"], [OLDER]),
        (["--service", "payment"], []),
        (["--older-than", "1m"], [NEWER, OLDER]),
        (["--older-than", "9999d"], []),
        (["--parked"], []),
        (["--flow", "place_order"], []),
        (["--since", "2025-11-22T18:41:00"], [NEWER]),
        (["--until", "2025-11-22T18:40:59+00:00"], [OLDER]),
        (["--limit", "1"], [NEWER]),
        (["--after", NEWER], [OLDER]),
    ],
)
def test_list_applies_its_filters(run, with_transactions, options, expected):
    assert listed(run("list", "--data", with_transactions, "--json", *options)) == expected


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (["--older-than", "yesterday"], "--older-than"),
        (["--older-than", "5"], "90s, 15m"),
        (["--state", "done"], "--state must be"),
        (["--older-than", "5m", "--until", "1m"], "use only one of them"),
    ],
)
def test_list_refuses_invalid_options(run, with_transactions, options, told):
    result = run("list", "--data", with_transactions, *options)
    assert result.exit_code == 2
    assert told in result.stderr


def test_list_prints_a_readable_table(run, with_transactions):
    result = run("list", "--data", with_transactions)
    assert result.exit_code == 0
    assert f"{OLDER}  aborted" in result.stdout
    assert "inventory/receive" in result.stdout


def test_show_prints_one_transaction(run, with_transactions):
    result = run("show", OLDER, "--data", with_transactions, "--json")
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["state"] == "ABORTED"
    assert "OUT_OF_STOCK" in run("show", OLDER, "--data", with_transactions).stdout


def test_show_ends_with_the_traceback_of_the_failure(run, tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    traceback = '  File "stock.py", line 3, in prepare_receive\n    raise\nValueError: [bold]'
    configure_logging("inventory", directory.path, LogLevel.INFO, stderr=False)
    try:
        for number in (1, 3):
            log_event(
                "handler_failed",
                transaction=transaction_id(number),
                step="receive",
                attempt=2,
                traceback=traceback,
            )
    finally:
        configure_logging("client", None, LogLevel.OFF)
    failed = run("show", transaction_id(3), "--data", directory.path)
    assert failed.stdout.rstrip().endswith(f"step receive, attempt 2:\n{traceback}")
    found = json.loads(run("show", transaction_id(3), "--data", directory.path, "--json").stdout)
    assert [one["text"] for one in found["tracebacks"]] == [traceback]
    committed = run("show", transaction_id(1), "--data", directory.path)
    assert "stock.py" not in committed.stdout


@pytest.mark.parametrize(
    ("transaction", "code"), [("nonsense", "E_UNKNOWN"), ("0" * 32, "E_UNKNOWN")]
)
def test_show_refuses_invalid_arguments(run, with_transactions, transaction, code):
    result = run("show", transaction, "--data", with_transactions)
    assert result.exit_code == 2
    assert result.stderr.startswith(f"error {code}: ")
    assert result.stdout == ""


def test_an_audit_without_transactions_is_ok(run, data):
    result = run("audit", "--data", data, "--json")
    assert result.exit_code == 0, result.stderr
    report = json.loads(result.stdout)
    assert (report["ok"], report["violations"], report["open"]) == (True, 0, 0)
    assert "audit ok" in run("audit", "--data", data).stdout


def test_a_failed_audit_is_reported(run, with_transactions):
    result = run("audit", "--data", with_transactions, "--json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["worst_violation"]["transaction"] == NEWER
    result = run("audit", "--data", with_transactions)
    assert result.exit_code == 1
    assert "audit failed" in result.stdout


def test_the_audit_reports_a_lost_database(run, data):
    DataDirectory(data).service_path("payment").unlink()
    result = run("audit", "--data", data)
    assert result.exit_code == 2
    assert result.stderr.startswith("error E_STORE_REFUSED: ")


@pytest.mark.parametrize("command", [["list"], ["show", OLDER], ["audit"]])
def test_reading_a_directory_that_was_never_used_is_an_error(run, tmp_path, command):
    result = run(*command, "--data", tmp_path / "absent")
    assert result.exit_code == 2
    assert result.stderr.startswith("error E_DATA_DIR: ")
    assert not (tmp_path / "absent").exists()


@pytest.mark.parametrize("command", [["status"], ["cancel", OLDER]])
def test_commands_report_that_no_deployment_is_running(run, tmp_path, command):
    result = run(*command, "--data", tmp_path, "--json")
    assert result.exit_code == 3
    assert json.loads(result.stderr)["error"]["code"] == "E_UNREACHABLE"
    assert result.stdout == ""


def test_submit_fails_without_a_running_deployment(run, tmp_path):
    result = run("submit", "-", "--data", tmp_path, input=json.dumps(BOOKS))
    assert result.exit_code == 3
    assert result.stderr.startswith("error E_UNREACHABLE: ")


def test_submit_reports_a_missing_file(run, tmp_path):
    result = run("submit", tmp_path / "absent.json", "--data", tmp_path)
    assert result.exit_code == 2
    assert result.stderr.startswith("error E_INVALID_INPUT: ")


def test_down_succeeds_without_a_running_deployment(run, tmp_path):
    result = run("down", "--data", tmp_path / "absent", "--json")
    assert result.exit_code == 0
    assert json.loads(result.stdout) == {"data": str(tmp_path / "absent"), "stopped": False}
    assert not (tmp_path / "absent").exists()


def test_up_refuses_invalid_options_before_starting_anything(run, tmp_path, data):
    file = tmp_path / "file"
    file.touch()
    lock = DataDirectory(data).lock()
    for arguments, code in (
        (["--data", file], "E_DATA_DIR"),
        (["--data", data], "E_DATA_DIR_IN_USE"),
        (["--data", tmp_path / "new", "--set", "shards=0"], "E_CONFIG"),
        (["--data", tmp_path / "new", "--set", "colour=red"], "E_CONFIG"),
    ):
        result = run("up", *arguments)
        assert result.exit_code == 2
        assert result.stderr.startswith(f"error {code}: ")
    lock.release()


@pytest.mark.parametrize(
    "arguments",
    [
        ["list", "--limit", "0"],
        ["list", "--limit", "x"],
        ["up", "--shards", "65"],
        ["nonsense"],
        ["show"],
        ["submit"],
        ["up", "--log-level", "LOUD"],
    ],
)
def test_usage_errors_are_reported(run, arguments):
    assert run(*arguments).exit_code == 2


def test_version_and_help_are_printed(run):
    assert run("--version").stdout.startswith("raytx ")
    assert "submit" in run("--help").stdout


def test_options_become_settings():
    settings = parse_settings(
        ['faults={"payment": {"decline": 0.5}}', "log_level=DEBUG"], {}, shards=3, log_level=None
    )
    assert settings.shards == 3
    assert settings.log_level == "DEBUG"
    assert settings.faults["payment"].decline == 0.5
    with pytest.raises(DefiniteError, match="NAME=VALUE"):
        parse_settings(["shards"], {})


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ("shard=2", "no setting 'shard'; did you mean shards?"),
        ("Retention=5", "did you mean retention_ms?"),
        ("colour=red", "no setting 'colour'"),
        ("fault={}", "did you mean faults"),
        ("=3", "no setting ''"),
        (
            "faults={'payment': {'decline': 1}}",
            "faults: line 1: not JSON: column 2: expected a name in double quotes",
        ),
    ],
)
def test_an_unknown_setting_is_refused_with_suggestions(typed, told):
    with pytest.raises(DefiniteError, match="E_CONFIG: --set: ") as caught:
        parse_settings([typed], {})
    assert told in caught.value.message


def test_settings_default_to_those_of_the_last_start():
    last = {"shards": 4, "retention_ms": 5_000}
    settings = parse_settings(["retention_ms=9000"], last, shards=None, log_level=None)
    assert settings.shards == 4
    assert settings.retention_ms == 9_000


def test_times_are_formatted_for_reading():
    assert parse_time("--since", None) is None
    assert parse_time("--since", "2025-11-22T18:40:00") == BEGAN_MS
    assert parse_time("--since", "2025-11-22T19:40:00+01:00") == BEGAN_MS
    now_ms = time.time_ns() // 1_000_000
    assert now_ms - 120_000 - 10_000 < parse_time("--since", "2m") <= now_ms - 120_000 + 10_000
    with pytest.raises(DefiniteError, match="--until"):
        parse_time("--until", "some day")
