"""Finds the orders that a copy lacks because its source has gone on, as in a rehearsed move."""

from contextlib import closing, suppress

from raytx.errors import RaytxError
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.outside_marks import location_name, marked_progress
from raytx.storage.place import Place
from raytx.storage.restores import DEPLOYMENT_ID, LOCATION, SOURCE_NOTE
from raytx.storage.tables import StoreError
from raytx.wire.records import Begun


def keys_only_in_source(copy: Place) -> list[str] | None:
    """Return those keys for a copy that has never run; None unless its source shows them all."""
    note = copy.read_note(SOURCE_NOTE)
    if note is None:
        return None
    with closing(copy.read_log_of_any_release()) as log:
        meta = dict(log.meta)
    deployment = meta[DEPLOYMENT_ID]
    has_run = marked_progress(deployment, location_name(copy.data)).last_record > 0
    if has_run or meta.get(LOCATION) != location_name(note["from"]):
        return None
    with suppress(RaytxError, StoreError):
        return _keys_after(place_at(note["from"]), deployment, meta["last_record"])
    return None


def _keys_after(source: Place, deployment: str, sequence: int) -> list[str] | None:
    marked = marked_progress(deployment, location_name(source.data))
    with closing(source.read_log()) as log:
        is_same = log.meta.get(DEPLOYMENT_ID, log.meta["uuid"]) == deployment
        last_record = log.meta["last_record"]
        keys = []
        missing = last_record - sequence
        for stored in LogReader(log).records_after(sequence):
            missing -= 1
            if isinstance(stored.record, Begun):
                keys.append(stored.record.key)
    # The source may itself have lost commits, or its records may have expired.
    is_whole = last_record >= marked.last_record and not missing and not source.open_losses()
    return keys if is_same and is_whole else None
