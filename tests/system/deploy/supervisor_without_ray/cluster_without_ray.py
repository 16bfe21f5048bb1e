"""Replaces `supervisor.deployment` and `handover` with versions that only write the record.

The namespace is set to TEXT from the app's module, so that a test can see which code is running.
"""

from __future__ import annotations

import atexit
import subprocess
import sys
from typing import Any

from msgspec.structs import replace

from raytx.app_code.import_path import import_path
from raytx.application.app import load_app
from raytx.definitions.settings import PROTOCOL_VERSION
from raytx.deploy.launch import Supervision
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import DIRECTORY_SCHEMA, DeploymentRecord, starting_again, stopped
from raytx.storage.processes import this_process
from raytx.storage.sqlite.schema import create_log


class Deployment:
    def __init__(
        self, directory: Any, record: Any, lock: Any, head: subprocess.Popen[bytes]
    ) -> None:
        self.place = directory
        self.record = record
        self.lock = lock
        self.head = head

    def start_dashboard(self) -> None:
        """Do nothing, since this fake has no dashboard."""

    def users(self) -> list[int]:
        return []

    def write(self, **changes: Any) -> None:
        self.record = replace(self.record, **changes)
        self.place.write_record(self.record)

    def stop(self, *, again: bool = False) -> None:
        self.head.kill()
        self.head.wait()
        self.place.write_record(starting_again(self.record) if again else stopped(self.record))
        self.lock.release()

    def abandon(self, _crash: str) -> None:
        self.stop(again=True)


def reload_deployment(deployment: Deployment, digest: str, _is_cancelled: Any) -> None:
    before = deployment.record
    deployment.record = replace(before, code=digest, previous_code=before.code)
    deployment.place.write_record(deployment.record)


def start_deployment(
    data: Any, app_path: str, settings: Any, *, lock: Any, supervision: Supervision, **_more: Any
) -> Deployment:

    directory = DataDirectory(data)
    load_app(app_path)
    directory.log_path.parent.mkdir(exist_ok=True)
    create_log(directory.log_path)
    head = subprocess.Popen(["/bin/sleep", "600"])
    # A stop may interrupt the start, after which the real head does not keep running either.
    atexit.register(head.kill)
    record = DeploymentRecord(
        schema=DIRECTORY_SCHEMA,
        protocol=PROTOCOL_VERSION,
        state="serving",
        namespace=sys.modules[app_path.partition(":")[0]].TEXT,
        run=str(head.pid),
        app=app_path,
        app_path=import_path(),
        settings=settings.model_dump(mode="json"),
        owner=this_process(),
        keeper=supervision.stays,
        guardian=supervision.guardian,
        crash=supervision.crash,
        services=[],
        shards=1,
        servers={"head": head.pid},
        code=supervision.code.digest,
        reload_error=supervision.reload_error,
    )
    directory.write_record(record)
    return Deployment(directory, record, lock, head)
