"""Divides the tests into subjects, and prints the subjects that a change needs.

    python -m tests.subjects COMMIT

Every test has one subject. The gate has all tests that no other subject names, so it runs a new
test by default. `.ci/run SUBJECT` runs one subject, and so does `pytest tests --subject SUBJECT`.
"""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
GATE = "gate"
# The beginnings of the ids of each subject's tests, below `tests/`. The longest match wins.
# Besides these, `mysql` has every test that needs its server, and `ray` every other test on Ray.
# If a test of the gate runs at each isolation level, `prepared` has its run at SERIALIZABLE.
TESTS = {
    "mysql": ("databases/mysql/", "replicas/test_mysql_takeover.py"),
    "web": (
        "integration/examples/test_web_shop.py",
        "release/test_envelopes.py",
        "simulation/databases/test_web_services.py",
        "system/docs/test_console_blocks.py::test_points_are_redeemed_at_the_node",
        "system/docs/test_loyalty_example.py",
        "web_middleware/",
        "web_services/",
    ),
    "browser": (
        "cpu/console/",
        "integration/examples/test_marketplace.py",
        "integration/operator_tools/test_console",
        "system/console/",
    ),
    "queues": ("integration/operator_tools/test_changes.py", "system/docs/test_queues.py"),
    "ray": (
        "replicas/test_copies.py",
        "replicas/test_other_machines.py",
        "replicas/test_reach.py",
        "replicas/test_synchronous_failover.py",
        "replicas/test_waiting_clients.py",
        "system/deploy/processes/",
        "system/deploy/supervisor/",
        "system/deploy/test_",
        "system/telemetry/test_watchdog.py",
    ),
    "chaos": (
        "integration/failures/test_rehearsals.py",
        "integration/load_generator/test_chaos.py",
        "system/loadgen/chaos/",
        "system/tests/chaos/",
    ),
    "loadgen": (
        "cpu/actors/test_shop_real_orders.py",
        "cpu/loadgen/",
        "integration/load_generator/",
        "system/actors/shop/",
        "system/benchmarks/",
        "system/loadgen/",
    ),
    "prepared": (
        "databases/commits/test_background_queues.py",
        "databases/commits/test_cost_of_orders.py",
        "databases/commits/test_few_connections.py",
        "databases/commits/test_predicate_locks.py",
        "databases/commits/test_serial_pairs.py",
        "databases/commits/test_silent_databases.py",
        "databases/commits/test_slow_work.py",
        "databases/commits/test_workers.py",
        "databases/development/test_development.py",
        "databases/development/test_fresh_votes.py",
        "databases/development/test_guide.py",
        "databases/direct/test_direct_losses.py",
        "databases/direct/test_direct_orms.py",
        "databases/direct/test_direct_restores.py",
        "databases/handlers/test_engines.py",
        "databases/handlers/test_orms.py",
        "databases/handlers/test_session_calls.py",
        "databases/operations/",
        "simulation/databases/",
    ),
    "simulation": (
        "comparison/",
        "cpu/orchestrator/core/",
        "seeded/",
        "simulation/",
        "simulation/databases/test_commits_last.py",
    ),
    "state": (
        "conformance/",
        "cpu/actors/runtime/",
        "cpu/storage/",
        "cpu/values/",
        "integration/failures/test_held_sales.py",
        "integration/failures/test_lost_requests.py",
        "integration/failures/test_noticed_restores.py",
        "integration/failures/test_restore.py",
        "postgres_storage/connections/test_silent_connections.py",
        "postgres_storage/retention/",
        "postgres_storage/sql_service/",
        "postgres_storage/writes/test_claims.py",
        "postgres_storage/writes/test_histories.py",
        "postgres_storage/writes/test_migrations.py",
        "property/",
        "release/0.1.",
        "release/0.2.",
        "release/0.7.",
        "release/0.8.",
        "release/test_cinema_data.py",
        "simulation/locking/",
        "stored_data/",
        "system/actors/runtime/handler_state/",
        "system/actors/runtime/handlers/test_quarantine.py",
        "system/storage/",
    ),
    "tools": (
        "cpu/docs/test_rules_page.py",
        "cpu/serve/",
        "cpu/testing/",
        "databases/development/test_moving_guide.py",
        "databases/development/test_order_guide.py",
        "databases/development/test_plain_steps_checked.py",
        "databases/development/test_raytx_test.py",
        "databases/development/test_real_runs.py",
        "databases/development/test_real_workers.py",
        "databases/development/test_rival_examples.py",
        "databases/development/test_scratch_databases.py",
        "databases/development/test_verdicts.py",
        "databases/direct/test_direct_tools.py",
        "integration/deploys/test_added_fields.py",
        "integration/deploys/test_hazards.py",
        "integration/deploys/test_parameters.py",
        "integration/failures/test_forgotten_keys.py::test_only_a_statement_about_the_order",
        "integration/failures/test_forgotten_keys.py::test_the_advice_for_a_forgotten_key",
        "integration/failures/test_payment_exports.py",
        "integration/operator_tools/test_action_pairs.py",
        "integration/operator_tools/test_awaited_performs.py",
        "integration/operator_tools/test_batches.py",
        "postgres_storage/tools/",
        "release/test_installation.py",
        "release/test_projects.py",
        "system/app_code/",
        "system/cli/",
        "system/client/test_client_script_classes.py",
        "system/client/test_client_types.py",
        "system/client/test_locate_",
        "system/deploy/check/",
        "system/deploy/in_process/test_host_development.py",
        "system/deploy/in_process/test_host_guest.py",
        "system/deploy/in_process/test_host_program.py",
        "system/deploy/in_process/test_hosts_connect.py",
        "system/docs/test_apps_pass_raytx_test.py",
        "system/docs/test_django_guide.py",
        "system/docs/test_example_types.py",
        "system/docs/test_examples.py",
        "system/docs/test_flow_guide.py",
        "system/docs/test_marketplace_example.py",
        "system/docs/test_model_page.py",
        "system/docs/test_provider_example.py",
        "system/docs/test_python_reference.py",
        "system/docs/test_shop_guide.py::test_the_projects_",
        "system/docs/test_stripe_guide.py",
        "system/docs/test_subscriptions_guide.py",
        "system/serve/",
        "system/testing/",
    ),
    # `pytest tests` does not collect these files.
    "stories": (
        "databases/direct/direct_story.py",
        "replicas/commits_last_story.py",
        "replicas/lost_seconds_story.py",
        "replicas/one_process_story.py",
        "system/docs/readme_story.py",
    ),
}
# The taught style within the folders above, and the gate's few deployments on Ray.
ALWAYS_IN_GATE = (
    "integration/examples/test_readme.py::test_the_driver",
    "integration/failures/test_kills.py",
    "integration/failures/test_timed_faults.py",
    "integration/load_generator/test_timeline.py::test_a_provider",
    "integration/load_generator/test_timeline.py::test_the_shop",
    "integration/starting/test_web_workers.py",
    "simulation/databases/test_direct",
    "simulation/providers/test_call_priorities.py",
    "simulation/providers/test_outages.py",
    "simulation/providers/test_providers.py",
    "simulation/providers/test_rate_limits.py",
    "simulation/providers/test_reruns.py",
    "simulation/providers/test_shop_with_providers.py",
    "system/deploy/supervisor/test_one_process.py",
)
OTHERS = tuple(TESTS)
_DATABASES = ("mysql", "web", "chaos", "prepared", "simulation", "state", "tools", "stories")
# The subjects that use each part of the repository. The longest match wins. All subjects use the
# other parts, such as the core and `raytx/testing/`.
USERS = {
    "actors/database_service.py": _DATABASES,
    "actors/runtime/databases/": _DATABASES,
    "actors/runtime/databases/mysql/": ("mysql",),
    "actors/runtime/databases/web/": ("web",),
    "actors/runtime/sql/": ("state",),
    "actors/sql_service.py": ("state",),
    "actors/web_service.py": ("web",),
    "benchmarks/": ("loadgen",),
    "docs/": ("mysql", "web", "browser", "queues", "ray", "prepared", "tools"),
    "docs/contributing/": (),
    "loadgen/": ("ray", "chaos", "loadgen", "state"),
    "loadgen/chaos/": ("chaos",),
    "raytx/cli/dev/": ("prepared", "tools"),
    "raytx/cli/load.py": ("loadgen", "chaos"),
    "raytx/cli/templates/": ("tools",),
    "raytx/console/": ("browser", "state", "tools"),
    "raytx/deploy/processes/": ("ray", "chaos", "loadgen", "stories"),
    "raytx/deploy/replicas/": ("mysql", "ray", "stories"),
    "raytx/deploy/supervisor/": ("ray", "chaos", "loadgen", "prepared", "state", "stories"),
    "raytx/doctor/": ("mysql", "web", "ray", "prepared", "tools"),
    "raytx/lending/": _DATABASES,
    "raytx/project/": ("tools",),
    "raytx/serve/": ("browser", "ray", "state", "tools"),
    "tests/release/": ("web", "ray", "state", "tools"),
    "tests/smoke/": (),
    "tests/unit/": (),
    "web/": ("web",),
    "CHANGELOG.md": (),
    "CONTRIBUTING.md": (),
    "README.md": ("ray", "tools", "stories"),
}


def subject_of(
    test: str, *, needs_mysql: bool = False, on_ray: bool = False, is_serializable: bool = False
) -> str:
    """Return the subject of a test, whose id begins below `tests/`."""
    named = {start: name for name, starts in TESTS.items() for start in starts}
    subject = _longest_match(test, named, GATE)
    if needs_mysql and subject != "stories":
        return "mysql"
    if test.startswith(ALWAYS_IN_GATE):
        return GATE
    if subject != GATE:
        return subject
    if on_ray:
        return "ray"
    return "prepared" if is_serializable else GATE


def subjects_in(file: str) -> set[str]:
    """Return the subjects that the tests of a file may have, without importing the file."""
    path = ROOT / "tests" / file
    text = path.read_text(encoding="utf-8") if path.is_file() else ""
    is_about_databases = file.startswith(("databases/", "replicas/"))
    # One of the `SET_UPS` is a slow test on Ray.
    may_be_slow = "slow" in text or "SET_UPS" in text
    may_start_ray = "on_ray" in text or (is_in_ray_folder(file) and may_be_slow)
    found = {
        subject_of(file),
        subject_of(file, needs_mysql=is_about_databases and _mentions_mysql(text)),
        subject_of(file, on_ray=may_start_ray),
        subject_of(file, is_serializable=is_about_databases and "each_level" in text),
    }
    # A subject may also name single tests of the file.
    named = (name for name, starts in TESTS.items() for one in starts if f"{file}::" in one)
    return found | set(named)


def is_in_ray_folder(test: str) -> bool:
    """Whether a slow test needs no marker `on_ray` of its own."""
    return test.startswith(("integration/", "release/", "replicas/"))


def needed_by(changed: list[str]) -> list[str]:
    """Return the subjects, besides the gate, that changes to these files need."""
    needed = {subject for file in changed for subject in _users_of(file)}
    return [subject for subject in OTHERS if subject in needed]


def changed_since(commit: str) -> list[str]:
    """Return the files that differ from a commit, including uncommitted and new ones."""
    commands = (
        ["diff", "--name-only", "--no-renames", "-z", "--end-of-options", commit, "--"],
        ["ls-files", "--others", "--exclude-standard", "-z"],
    )
    listed = [subprocess.check_output(["git", *words], cwd=ROOT, text=True) for words in commands]
    return [file for text in listed for file in text.split("\0") if file]


def _users_of(file: str) -> tuple[str, ...] | set[str]:
    name = Path(file).name
    if file.startswith("tests/") and (name.startswith("test_") or name.endswith("_story.py")):
        return subjects_in(file.removeprefix("tests/"))
    return _longest_match(file, USERS, OTHERS)


def _mentions_mysql(text: str) -> bool:
    return "mysql" in text.lower() or "each_dialect" in text


def _longest_match(text, by_start, default):
    matches = [start for start in by_start if text.startswith(start)]
    return by_start[max(matches, key=len)] if matches else default


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        sys.stderr.write("usage: python -m tests.subjects COMMIT\n")
        return 2
    try:
        changed = changed_since(arguments[0])
    except subprocess.CalledProcessError:
        sys.stderr.write(f"COMMIT: git does not know {arguments[0]!r}: name a commit or a branch\n")
        return 2
    sys.stdout.write(" ".join([GATE, *needed_by(changed)]) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
