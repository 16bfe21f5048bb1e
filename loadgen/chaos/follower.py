"""Follows the change feed during a chaos run, in a process that is killed at random.

The process appends a line for each change to a file, and resumes after the file's last whole line.
At the end, the file must list exactly the commits of the log, in the log's order.
"""

import random
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from raytx.client.changes import Changes
from raytx.deploy.record import poll
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.place import Place
from raytx.wire.records import Decided, Decision

# The range of a follower's lifetime. It needs about a second to start.
LIFE_S = (2.0, 10.0)
CATCH_UP_S_MAX = 60.0
# The line that takes back the last change, after a failover has lost its commit.
UNDO = "undo"


class Seen(NamedTuple):
    position: str
    transaction: str
    has_results: bool


class FeedFollower:
    """Runs the follower until `close`, killing and restarting it.

    Attributes:
        kills: how often the process was killed.
    """

    def __init__(self, place: Place, folder: Path, seed: int) -> None:
        self._place = place
        self._path = folder / "changes.txt"
        self._draw = random.Random(seed)
        self.kills = 0
        self._is_calm = False
        self._closed = threading.Event()
        # Held while a process is started, and for as long as none may run.
        self._power = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._run, name="raytx-follower")

    def start(self) -> None:
        self._path.write_text("")
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join()

    @contextmanager
    def without_power(self) -> Iterator[None]:
        """Keep the follower dead during a blackout.

        It would otherwise read what the killed log has not synced, before that is discarded.
        """
        with self._power:
            if self._process is not None:
                self._process.kill()
                self._process.wait()
            yield

    def finish(self, *, may_lose_commits: bool) -> tuple[int, list[str]]:
        """Let the follower catch up with an idle log; return its number of changes and faults."""
        self._is_calm = True
        with closing(LogReader(self._place.read_log())) as log:
            decisions = (
                stored.record for stored in log.records() if isinstance(stored.record, Decided)
            )
            commits = [
                decided.transaction for decided in decisions if decided.decision is Decision.COMMIT
            ]
        seen, undone = poll(
            lambda: read_seen(self._path),
            lambda found: [seen.transaction for seen in found[0][-1:]] == commits[-1:],
            CATCH_UP_S_MAX,
            every_s=0.5,
        )
        self.close()
        problems = [*feed_problems(seen, commits)]
        if undone and not may_lose_commits:
            problems.append(f"{undone} of its positions were reported as lost")
        return len(seen), [f"change feed: {problem}" for problem in problems]

    def _run(self) -> None:
        command = [sys.executable, "-m", __spec__.name, self._place.data, str(self._path)]
        while not self._closed.is_set():
            with self._power, self._path.with_suffix(".stderr").open("a") as stderr:
                process = self._process = subprocess.Popen(command, stderr=stderr)  # noqa: S603 - this module
            with process:
                while not self._closed.wait(self._draw.uniform(*LIFE_S)):
                    if not self._is_calm or process.poll() is not None:
                        if process.poll() is None:
                            self.kills += 1
                        break
                process.kill()


def feed_problems(seen: Sequence[Seen], commits: Sequence[str]) -> Iterator[str]:
    """Compare what a follower has seen with the ids of the log's commits, in the log's order."""
    ids = [sighting.transaction for sighting in seen]
    known = set(commits)
    counts = Counter(ids)
    wrong = {
        "were never seen": [txn for txn in commits if txn not in counts],
        "were seen more than once": [txn for txn, count in counts.items() if count > 1],
        "were seen, but are not commits": [txn for txn in counts if txn not in known],
        "lacked results": [sighting.transaction for sighting in seen if not sighting.has_results],
    }
    for what, found in wrong.items():
        if found:
            yield f"{len(found)} transactions {what}, such as {found[0]}"
    if [txn for txn in counts if txn in known] != [txn for txn in commits if txn in counts]:
        yield "the commits were not seen in the log's order"


def read_seen(path: Path) -> tuple[list[Seen], int]:
    """Return the changes of a follower's file, and the number of those that it has taken back."""
    seen: list[Seen] = []
    # The last item is empty, or a line that a kill has cut off.
    lines = path.read_text().split("\n")[:-1]
    for line in lines:
        if line == UNDO:
            seen.pop()
        else:
            position, transaction, has_results = line.split()
            seen.append(Seen(position, transaction, has_results == "1"))
    return seen, lines.count(UNDO)


def follow(place: Place, path: Path) -> None:
    positions = [seen.position for seen in read_seen(path)[0]]
    with path.open("r+b", buffering=0) as file:
        file.seek(file.truncate(file.read().rfind(b"\n") + 1))
        while True:
            try:
                for change in Changes(place, positions[-1] if positions else None, follow=True):
                    positions.append(change.position)
                    line = (
                        f"{change.position} {change.transaction} {not change.results_missing:d}\n"
                    )
                    file.write(line.encode())
            except DefiniteError as error:
                if error.code != ErrorCode.POSITION_LOST:
                    raise
                positions.pop()
                file.write(f"{UNDO}\n".encode())


if __name__ == "__main__":
    follow(place_at(sys.argv[1]), Path(sys.argv[2]))
