"""Gives PyMySQL the two-phase methods of psycopg, for the bare script of `benchmarks.databases`."""

import pymysql

from raytx.actors.runtime.databases.mysql.options import driver_options, options_of


class BareMysql:
    def __init__(self, url: str) -> None:
        self._db = pymysql.connect(**driver_options(options_of("bare", url)), autocommit=True)
        self.cursor = self._db.cursor
        self.close = self._db.close
        self._name = ""

    def tpc_begin(self, name: str) -> None:
        self._name = name
        self._send("START")

    def tpc_prepare(self) -> None:
        self._send("END")
        self._send("PREPARE")

    def tpc_commit(self) -> None:
        self._send("COMMIT")

    def _send(self, verb: str) -> None:
        self.cursor().execute(f"XA {verb} %s", [self._name])
