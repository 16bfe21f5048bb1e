"""Keeps a deployment that was copied from running twice, once at each location."""

from contextlib import closing

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.outside_marks import drop_mark, location_name
from raytx.storage.place import Place
from raytx.storage.restores import COPY_NOTE, DEPLOYMENT_ID, SOURCE_NOTE
from raytx.telemetry.event_log import iso

COPIED = "this deployment was copied"


def note_copy(source: Place, target: Place, at_ms: int, *, is_move: bool) -> None:
    """Record at both ends that the copy is complete. A move is never downgraded to a copy."""
    before = source.read_note(COPY_NOTE)
    last_record = _last_record(source)
    # The source's last record at its latest copy to each target.
    copies = {before["to"]: before["last_record"], **before.get("copies", {})} if before else {}
    if copies.get(target.data, last_record) < last_record:
        _forget_rehearsal(target)
    target.write_note(SOURCE_NOTE, {"from": source.data})
    if is_move or not (before and before["moved"]):
        note = {"to": target.data, "at_ms": at_ms, "moved": is_move, "last_record": last_record}
        source.write_note(COPY_NOTE, note | {"copies": copies | {target.data: last_record}})


def check_successor(place: Place) -> list[str]:
    """Return a warning if the data has been copied and has not changed since.

    Raises:
        DefiniteError: E_DATA_DIR if the deployment has moved.
    """
    note = place.read_note(COPY_NOTE) if place.exists() else None
    if note is None:
        return []
    where = f"to {note['to']} at {iso(note['at_ms'])}"
    if note["moved"]:
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"the deployment on {place.data} was moved {where}, and must not run in both places: "
            "use the new location (docs/how-to/copy.md says how to take a move back)",
        )
    if note["last_record"] != _last_record(place):
        return []
    danger = "if the copy runs too, the same balances and holds can be spent twice"
    return [f"{COPIED} {where}: {danger}; `raytx copy --move` retires the source"]


def _last_record(place: Place) -> int:
    with closing(place.read_log_of_any_release()) as log:
        return int(log.meta["last_record"])


def _forget_rehearsal(target: Place) -> None:
    """The source has gone on after its previous copy, so that copy never held the real orders."""
    with closing(target.read_log_of_any_release()) as log:
        drop_mark(log.meta[DEPLOYMENT_ID], location_name(target.data))
