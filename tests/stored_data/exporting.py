"""Runs `raytx export`."""

from __future__ import annotations

import json

from raytx.admin.data.export import export
from stored_data import clinic


def exported(place, target, app=clinic.app, **options) -> dict[str, dict]:
    made = export(place, app, target, **options)
    return {
        name: {one["key"]: one["value"] for one in map(json.loads, lines)}
        for name, service in made.services.items()
        for lines in [(target / service.file).read_text().splitlines()]
    }
