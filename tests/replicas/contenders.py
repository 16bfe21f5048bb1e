"""Replicas without Ray or actors, which look at the lease only when a test tells them to."""

from contextlib import ExitStack, closing
from itertools import count
from typing import cast
from unittest.mock import patch

from msgspec.structs import replace

from raytx import App
from raytx.definitions.settings import PROTOCOL_VERSION
from raytx.deploy.replicas.election import Ballot, Candidate, end_sessions_of
from raytx.deploy.replicas.reach import Reach
from raytx.storage.engines import place_at
from raytx.storage.place import DeploymentRecord, ReplicaRole
from raytx.storage.postgres import lease
from raytx.storage.postgres.place import PostgresPlace
from raytx.storage.postgres.presence import LOOKS_MISSED, Presence
from raytx.storage.processes import ProcessId
from raytx.wire.runs import of_replica

_NUMBERS = count(1)


class ScriptedFitness:
    """Gives the `answers` in turn, and then repeats the last. Without any, its code is deployed."""

    problem = ""
    is_replaced = False

    def __init__(self, *answers):
        self.answers = list(answers or [True])
        self.is_deployed = not answers

    def follow(self, _deployed):
        pass

    def check_if_due(self):
        self.problem = "" if self.answers[0] else "an obstacle"

    def fits(self, *, is_served):
        self.check_if_due()
        return self.answers.pop(0) if self.answers[1:] else self.answers[0]


class Contender(ExitStack):
    """A replica on another machine. `freed` counts how often it has freed the rows."""

    def __init__(self, url, *answers, process=None):
        super().__init__()
        self.place = cast(PostgresPlace, place_at(url))
        number = next(_NUMBERS)
        if not self.place.exists():
            self.place.create_stores(())
        self.process = process or ProcessId("another boot", "pid:[1]", number, started=1)
        self.freed = 0
        self.app = App([], [])
        self.presence = self.enter_context(
            closing(Presence(self.place.url, self.process, f"far:{number}"))
        )
        self.fitness = ScriptedFitness(*answers)
        self.reach = Reach(self.place)
        with self._as_itself():
            self.candidate = Candidate(
                self.place,
                self.presence,
                self.fitness,
                self._free_rows,
                reach=self.reach,
                end_sessions_of=self._end_sessions_of,
            )
        self.callback(self.place.release)
        self.record = DeploymentRecord(
            schema=1,
            protocol=PROTOCOL_VERSION,
            state="serving",
            namespace="raytx-1",
            run=of_replica(str(number)),
            app="tallies:app",
            app_path=[],
            settings={},
            owner=self.process,
            keeper=True,
            services=[],
            shards=1,
            host="far",
            own_head=True,
            on_cluster=True,
        )

    def look(self):
        for _ in range(LOOKS_MISSED):
            self.presence.look()
        with self._as_itself():
            ballot = self.candidate.look()
        self.presence.look()
        return ballot

    def lead(self, **changes):
        assert self.look() is Ballot.ELECTED
        self.presence.role = ReplicaRole.ACTIVE
        self.write(**changes)
        self.presence.look()
        return self

    def write(self, **changes):
        self.record = replace(self.record, **changes)
        self.place.hand_over(self.record)

    def _free_rows(self):
        self.freed += 1
        return True

    def _end_sessions_of(self, holder):
        end_sessions_of(holder, self.place.url.schema, self.presence, self.app)

    def _as_itself(self):
        return patch.object(lease, "this_process", lambda: self.process)
