"""The guarantees that the simulator checks; tests/simulation/README.md explains each of them."""

from raytx.checkers.lettered_rule import LetteredRule


class Guarantee(LetteredRule):
    """A guarantee. Its value is the letter that reports show."""

    ATOMIC = "A", "all or nothing"
    SPARED = "B", "one order's trouble aborts no other"
    CONSERVED = "C", "the audits and invariants pass"
    DECIDED = "D", "one durable decision"
    EFFICIENT = "E", "no needless message or wait"
    FENCED = "F", "superseded shards get no answer"
    NO_ORPHAN = "H", "nothing stays held"
    SERIALIZABLE = "I", "transactions and snapshots are serializable"
    KEPT = "K", "callers get the true outcome"
    LIVE = "L", "every transaction ends"
    LEGAL = "M", "steps follow the ledger's table"
    INTACT = "R", "stored data is correct"
    TIMELY = "T", "tx.now advances, and is the same on replay"
    WOKEN = "W", "flows wake when they should, and no event is lost"
    EXACTLY_ONCE = "X", "each effect happens once"
    NO_BUG = "bug", "no process raises"
