"""`raytx doctor`: check whether this machine can run a deployment, and suggest fixes.

On PostgreSQL, it also checks the role's rights, the durability settings, vacuuming, free
connections and standbys. It checks the database of each `DatabaseService` too.
"""

from contextlib import suppress
from typing import Annotated

import typer
from rich.text import Text

from raytx.admin.deployed import deployed_app
from raytx.application.app import load_app
from raytx.cli.options import DATA_DEFAULT, Data, Json, option
from raytx.cli.output import EXIT_BAD, make_table, print_note, print_result
from raytx.doctor import Health
from raytx.doctor.database import examine_database
from raytx.doctor.installation import (
    examine_data,
    examine_installation,
    examine_project,
    is_without_ray,
)
from raytx.doctor.machine import Machine, examine
from raytx.doctor.own_databases import examine_app, examine_own_databases
from raytx.errors import RaytxError
from raytx.project.settings import app_for_one_process, read_project
from raytx.storage.engines import place_at
from raytx.storage.place import Place

_STYLES = {Health.OK: "green", Health.WARN: "yellow", Health.BAD: "bold red"}


def doctor(
    *,
    data: Data = DATA_DEFAULT,
    ray: Annotated[
        bool | None,
        typer.Option(
            "--ray/--no-ray",
            help="Also start a Ray head, and stop it again; by default, unless pyproject.toml has "
            "in_process = true.",
        ),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option(
            help="Check the Ray cluster at host:port, or auto; default: the deployment's."
        ),
    ] = None,
    app: Annotated[
        str,
        option(
            "MODULE:APP", "Check this app's databases and web services; default: the deployed app."
        ),
    ] = "",
    as_json: Json = False,
) -> None:
    """Check installation, disk, clock, limits, ports and Ray; exit 1 if a check fails.

    The command changes nothing.

    Example: raytx doctor --data orders --no-ray
    """
    place = place_at(data)
    own_app = "" if ray or address else app_for_one_process(app, print_note)
    app = app or own_app
    ray = not own_app if ray is None else ray
    address = address or (_cluster_of(place) if ray else "")
    of_machine = examine(
        Machine(data),
        with_ray=ray and not address,
        with_files=not place.is_shared,
        in_one_process=bool(own_app) or is_without_ray() or _runs_in_one_process(place),
    )
    findings = [*examine_installation(), *of_machine]
    findings += examine_database(data)
    findings += examine_data(place)
    if app:
        findings += examine_app(place, load_app(app), deployed_app)
    else:
        findings += examine_own_databases(place, deployed_app)
        # Another check reports an unreadable data location, and `raytx up` a broken project.
        with suppress(RaytxError, OSError):
            findings += examine_project(place, read_project().app)
    if address:
        from raytx.doctor.cluster import examine_cluster  # noqa: PLC0415 - Ray takes a second to import

        findings += examine_cluster(place, address)
    failed = any(finding.health is Health.BAD for finding in findings)
    result = {"ok": not failed, "checks": [diagnosis._asdict() for diagnosis in findings]}
    rows = [
        (
            diagnosis.check,
            Text(diagnosis.health, _STYLES[diagnosis.health]),
            diagnosis.found,
            diagnosis.do,
        )
        for diagnosis in findings
    ]
    print_result(result, make_table("check", "", "found", "what to do", rows=rows), as_json=as_json)
    raise typer.Exit(EXIT_BAD if failed else 0)


def _runs_in_one_process(place: Place) -> bool:
    # Another check reports an unreadable data location.
    with suppress(RaytxError):
        record = place.running()
        return record is not None and record.in_one_process
    return False


def _cluster_of(place: Place) -> str:
    try:
        record = place.running()
    except RaytxError:
        # Ignore the error here, because another check reports it.
        return ""
    return record.address if record and record.on_cluster and not record.has_replicas else ""
