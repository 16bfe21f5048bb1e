"""Packs a data directory as a sample, without anything that names the machine."""

import json
import tarfile
from pathlib import Path

from release.reading import folder
from raytx.testing.postgres_server import PostgresServer

KEPT_MS = 200 * 365 * 24 * 3_600_000  # else what ended would be purged after a week
LEFT_OUT = (
    ".ballast",
    ".lock",
    "-shm",
    "/lock",
    "/ray.token",
    "/logs",
    "/code",
    "/prometheus.json",
)
NOBODY = {
    "boot": "00000000-0000-0000-0000-000000000000",
    "namespace": "pid:[1]",
    "pid": 1,
    "started": 1,
}


def pack(name: str, data: Path) -> None:
    """Pack the directory of a deployment that ran in one process, as if it was copied from another machine."""
    path = data / "deployment.json"
    record = json.loads(path.read_text())
    record |= {
        "owner": NOBODY,
        "processes": [NOBODY for _ in record["processes"]],
        "app_path": ["/srv/apps"],
        "token_path": "/srv/data/ray.token",
        "address": record["address"] and "192.0.2.2:6379",
        "temp_dir": record["temp_dir"] and "/tmp/raytx-before",
    }
    if record.get("gateway"):
        record["gateway"] |= {"incarnation": "before", "path": "\0raytx-before", "token": ""}
        record["servers"] = dict.fromkeys(record["servers"], 1)
    # The copy of the app's code names this machine's folders.
    record |= {"code": "", "host": "before"}
    path.write_text(json.dumps(record, indent=2))

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return None if member.name.endswith(LEFT_OUT) else member

    with tarfile.open(folder(name) / f"{name}.tar.xz", "w:xz", preset=9) as packed:
        packed.add(data, name, filter=anonymous)


def anonymize_schema(name: str, server: PostgresServer) -> None:
    record = json.loads(server.sql(f"SELECT record FROM {name}.deployment"))
    record |= {
        "owner": NOBODY,
        "processes": [],
        "app_path": ["/srv/apps"],
        "token_path": "/srv/data/ray.token",
        "host": "before",
        "code": "",
    }
    server.sql(f"UPDATE {name}.deployment SET record = $json${json.dumps(record)}$json$")
    server.sql(f"DELETE FROM {name}.code")
