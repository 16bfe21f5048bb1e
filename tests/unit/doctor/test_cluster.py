"""What `raytx doctor` and `raytx up` say about a Ray cluster."""

from __future__ import annotations

from raytx.deploy.supervisor.launcher import problem_of_this_node
from raytx.doctor import Health
from raytx.doctor.cluster import (
    HEALTH_CHECKS,
    RAY_DEFAULTS,
    SELF_CHECK,
    fault_tolerance,
    health_checks,
    self_check,
)


def test_rays_default_health_checks_are_too_slow_and_the_recommended_ones_pass() -> None:
    slow = health_checks(RAY_DEFAULTS)
    assert slow.health == Health.WARN
    assert slow.found == "Ray notices a lost node after 15 to 65 s"
    assert "RAY_health_check_period_ms=1000" in slow.do
    assert health_checks(HEALTH_CHECKS).health is Health.OK


def test_an_in_memory_gcs_causes_a_warning() -> None:
    assert fault_tolerance(RAY_DEFAULTS).health is Health.WARN
    assert fault_tolerance({"gcs_storage": "redis"}).health is Health.OK


def test_nodes_that_take_a_minute_to_notice_a_new_head_cause_a_warning() -> None:
    assert self_check(RAY_DEFAULTS).health is Health.WARN
    assert self_check(RAY_DEFAULTS | {SELF_CHECK: "2000"}).health is Health.OK


def test_a_node_without_the_code_gets_advice_on_how_to_deploy_it() -> None:
    problem = problem_of_this_node("unused", "not_installed_here:app", [])
    assert "not_installed_here" in problem
    assert "--working-dir" in problem


def test_an_app_that_raises_on_a_node_is_not_reported_as_missing(tmp_path, monkeypatch) -> None:
    (tmp_path / "needs_variable.py").write_text("import os\nos.environ['NOT_SET_HERE']\n")
    monkeypatch.syspath_prepend(tmp_path)
    problem = problem_of_this_node("unused", "needs_variable:app", [])
    assert "environment of `ray start`" in problem
    assert "--working-dir" not in problem
