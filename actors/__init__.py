"""The services: their base classes, the Ray actors that run them, and the example shop.

The inventory, payment, shipping and notification services are in `shop`. A service is a plain
class, which one of these Ray actors runs:

- `runtime.service_actor.ServiceActor` runs a service whose state and ledger are in raytx.
- `runtime.database_actor.DatabaseActor` runs a `DatabaseService`, with the help of any
  `runtime.worker_actor.DatabaseWorker`.
"""
