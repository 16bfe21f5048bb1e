from psycopg import Connection

from raytx import DatabaseService, Refused


class Store(DatabaseService):
    name = "store"

    def transact_take(self, db: Connection, sku: str) -> Refused | None:
        take = "UPDATE stock SET count = count - 1 WHERE sku = %s AND count > 0"
        return None if db.execute(take, [sku]).rowcount else Refused("OUT_OF_STOCK")
