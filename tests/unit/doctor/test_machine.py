"""Every check of `raytx doctor` passes on a healthy machine, and detects its own problem."""

from __future__ import annotations

import os
import time
from importlib.metadata import requires
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from packaging.requirements import Requirement

from raytx.doctor import Health
from raytx.doctor import machine as preflight
from raytx.doctor.machine import CHECKS, SLOW, Machine, examine
from raytx.errors import IndefiniteError


class Clock(NamedTuple):
    stepped_ms: float
    passed_ms: float


NO_ERROR = ""
GOOD: dict[str, Any] = {
    "package": "2.61.0",
    "sqlite": (3, 40, 1),
    "file_system": "ext4",
    "free_bytes": 50 << 30,
    "fsync_ms": [0.2, 0.3, 1.0],
    "locks": True,
    "mode": 0o700,
    "is_directory": True,
    "readable_by_others": [],
    "not_mine": [],
    "clock": Clock(stepped_ms=0.01, passed_ms=200.0),
    "now_ms": 1_000_000_000,
    "newest_ms": 999_999_000,
    "open_files": 65_536,
    "memory_bytes": 8 << 30,
    "processors": 4,
    "listens": NO_ERROR,
    "resolves": NO_ERROR,
    "socket_directory": "/tmp",
    "starts_ray": 3.2,
    "variable": "",
}


class FakeMachine:
    """A fake machine with given readings; a reading that is an exception is raised."""

    def __init__(self, **changed: Any) -> None:
        self.data = Path("/srv/orders")
        self._readings = GOOD | changed
        assert self._readings.keys() == GOOD.keys()

    def __getattr__(self, name: str) -> Any:
        value = self._readings[name]

        def read(*_: object) -> Any:
            if isinstance(value, Exception):
                raise value
            return value

        return read


CASES: list[tuple[Any, dict[str, Any], Health, str]] = [
    (preflight.ray, {"package": "2.60.1"}, Health.BAD, "2.60.1"),
    (preflight.ray, {"package": "2.62.0"}, Health.BAD, "2.62.0"),
    (preflight.ray, {"package": ""}, Health.BAD, "not installed"),
    (preflight.sqlite, {"sqlite": (3, 31, 1)}, Health.BAD, "3.31.1"),
    (preflight.permissions, {"is_directory": False}, Health.BAD, "is a file"),
    (preflight.permissions, {"not_mine": ["/srv/orders/log"]}, Health.BAD, "another user's"),
    (
        preflight.permissions,
        {"mode": 0o755, "readable_by_others": ["ray.token"]},
        Health.BAD,
        "others can read ray.token",
    ),
    (preflight.permissions, {"mode": 0o755}, Health.WARN, "0755"),
    (preflight.file_system, {"file_system": "nfs4"}, Health.BAD, "nfs4"),
    (preflight.file_system, {"file_system": "9p"}, Health.BAD, "9p"),
    (preflight.file_system, {"file_system": "tmpfs"}, Health.WARN, "in memory"),
    (preflight.file_system, {"file_system": "overlay"}, Health.WARN, "overlay"),
    (preflight.room, {"free_bytes": 100 << 20}, Health.BAD, "0.1 GiB"),
    (preflight.room, {"free_bytes": 1 << 30}, Health.WARN, "1.0 GiB"),
    (
        preflight.fsync,
        {"fsync_ms": OSError(5, "Input/output error")},
        Health.BAD,
        "Input/output error",
    ),
    (preflight.fsync, {"fsync_ms": [1_500.0] * 3}, Health.BAD, "1500.00 ms"),
    (preflight.fsync, {"fsync_ms": [30.0] * 3}, Health.WARN, "30.00 ms"),
    (preflight.fsync, {"fsync_ms": [0.001] * 3}, Health.WARN, "median 0.00 ms"),
    (preflight.locks, {"locks": False}, Health.BAD, "two processes"),
    (
        preflight.locks,
        {"locks": OSError(95, "Operation not supported")},
        Health.BAD,
        "not supported",
    ),
    (
        preflight.clock,
        {"clock": Clock(stepped_ms=0.0, passed_ms=0.0)},
        Health.BAD,
        "does not advance",
    ),
    (
        preflight.clock,
        {"clock": Clock(stepped_ms=-3_600_000.0, passed_ms=200.0)},
        Health.WARN,
        "stepped by -3600000 ms",
    ),
    (preflight.clock, {"newest_ms": 1_000_120_000}, Health.WARN, "120 s in the future"),
    (preflight.open_files, {"open_files": 128}, Health.BAD, "128"),
    (preflight.open_files, {"open_files": 1_000}, Health.WARN, "1000"),
    (preflight.memory, {"memory_bytes": 256 << 20}, Health.BAD, "0.2 GiB"),
    (preflight.memory, {"memory_bytes": 1 << 30}, Health.WARN, "1.0 GiB"),
    (preflight.processors, {"processors": 1}, Health.WARN, "1"),
    (preflight.ports, {"listens": "Permission denied"}, Health.BAD, "Permission denied"),
    (preflight.ports, {"resolves": "Name or service not known"}, Health.WARN, "does not resolve"),
    (preflight.dashboard, {"listens": "Address already in use"}, Health.WARN, "8265"),
    (preflight.sockets, {"socket_directory": "/tmp/" + "x" * 40}, Health.BAD, "45 characters"),
    (
        preflight.authentication,
        {"variable": "192.0.2.7:6379"},
        Health.WARN,
        "RAY_ADDRESS is 192.0.2.7:6379",
    ),
    (
        preflight.starts_ray,
        {"starts_ray": IndefiniteError("E_UNREACHABLE", "Ray did not start: no room")},
        Health.BAD,
        "no room",
    ),
]


def test_a_good_machine_passes_every_check() -> None:
    findings = list(examine(FakeMachine(), with_ray=True))
    assert [finding for finding in findings if finding.health is not Health.OK or finding.do] == []
    assert len({finding.check for finding in findings}) == len(CHECKS) + len(SLOW)


@pytest.mark.parametrize(("check", "changed", "health", "found"), CASES)
def test_each_check_fails_on_a_machine_with_its_problem(
    check: Any, changed: dict[str, Any], health: Health, found: str
) -> None:
    finding = check(FakeMachine(**changed))
    assert finding.health is health
    assert found in finding.found
    assert finding.do


def test_every_check_has_a_failing_test_case() -> None:
    assert {check for check, *_ in CASES} == {*CHECKS, *SLOW}


def test_a_check_that_cannot_run_counts_as_failed() -> None:
    findings = {
        f.check: f
        for f in examine(
            FakeMachine(free_bytes=PermissionError(13, "Permission denied")), with_ray=False
        )
    }
    assert findings["room"].health is Health.BAD
    assert "Permission denied" in findings["room"].found
    assert "Ray starts" not in findings


def test_the_accepted_ray_versions_match_the_package_requirements() -> None:
    (allowed,) = [
        one.specifier
        for one in map(Requirement, requires("raytx") or [])
        if one.name == "ray" and one.marker is None
    ]
    for version in (f"2.{minor}.0" for minor in range(45, 70)):
        health = preflight.ray(FakeMachine(package=version)).health
        assert (health is Health.OK) is allowed.contains(version)


def test_a_directory_that_does_not_exist_yet_passes() -> None:
    assert preflight.permissions(FakeMachine(mode=None)).health is Health.OK
    assert preflight.clock(FakeMachine(newest_ms=None)).health is Health.OK


def test_readable_files_and_the_newest_timestamp_are_detected(tmp_path: Path) -> None:
    machine = Machine(tmp_path / "data")
    assert machine.mode() is None
    assert machine.newest_ms() is None
    assert machine.is_directory() is True
    machine.data.mkdir(mode=0o700)
    secret = machine.data / "ray.token"
    secret.write_text("x")
    secret.chmod(0o644)
    later_s = time.time() + 3_600
    os.utime(secret, (later_s, later_s))
    assert machine.mode() == 0o700
    assert machine.readable_by_others() == ["ray.token"]
    assert machine.not_mine() == []
    assert machine.newest_ms() == int(later_s * 1_000)
    assert not Machine(secret).is_directory()


def test_a_cluster_that_requires_a_token_passes() -> None:
    found = {"RAY_ADDRESS": "192.0.2.7:6379", "RAY_AUTH_MODE": "token"}

    class Joined(FakeMachine):
        def variable(self, name: str) -> str:
            return found[name]

    assert preflight.authentication(Joined()).health is Health.OK
