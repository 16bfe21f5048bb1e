"""Runs a command as the first process of a new pid namespace, as a container does."""

import os
import shutil
import subprocess

import pytest

_AS_ROOT = [] if os.geteuid() == 0 else ["--map-root-user"]
NEW_CONTAINER = ["unshare", *_AS_ROOT, "--pid", "--fork", "--kill-child", "--mount-proc"]

needs_containers = pytest.mark.skipif(
    not shutil.which("unshare")
    or subprocess.run([*NEW_CONTAINER, "true"], capture_output=True, check=False).returncode != 0,
    reason="this machine allows no new pid namespace",
)
