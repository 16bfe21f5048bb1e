"""Makes `0.2.0-315714b/kiosk.tar.xz`: flows that were stopped during a provider's call, and one that sleeps after it.

From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_kiosk.py
"""

import os
import tempfile
from pathlib import Path

from polling import WAIT_S, until
from raytx import Settings, connect
from raytx.orchestrator.core import admission
from raytx.orchestrator.definitions import tx
from release import kiosk
from release.make_format import KEPT_MS, pack

if __name__ == "__main__":
    # The deadlines and the wait last for centuries
    admission.DEADLINE_MS_MAX = tx._DEFAULT_WAIT_MS = KEPT_MS
    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryDirectory() as callers:
        os.environ["KIOSK_OUTAGE"] = callers
        with connect(data, app=kiosk.app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
            handles = {way: client.submit("sell", {"text": way}, key=way, deadline_ms=KEPT_MS) for way in kiosk.WAYS}
            handles["asleep"].waiting().answer(WAIT_S)
            until(lambda: len([*Path(callers).iterdir()]) == len(handles))
        pack("kiosk", Path(data))
