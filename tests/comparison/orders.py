"""The terms in which a workload is written: actions, the orders made of them, and the workload."""

from enum import StrEnum, auto
from hashlib import sha256
from typing import NamedTuple


class Verb(StrEnum):
    """What an action does. `Action` has the arguments."""

    # Count up `key`, which belongs to a second service if it is in upper case. If the step fails,
    # count up `other` instead, unless that is empty. `ms` is the step's timeout.
    WRITE = auto()
    # Count up `key`, and raise `Abort` if the step fails.
    WRITE_OR_ABORT = auto()
    # Count up `key` and `other` in one `tx.gather`. `ms` is the timeout of the second step.
    GATHER = auto()
    # Take one of the `STOCK` items named `key`, or one of `other` if that fails.
    TAKE = auto()
    # Get a generated id from the stand-in for a database. Later calls include the id.
    INSERT = auto()
    # Sleep for `ms`, which turns the order's locks into holds.
    SLEEP = auto()
    # Call the provider, which answers after `ms`. Only payments and DECLINE count as charges.
    CALL = auto()
    PAY = auto()
    DECLINE = auto()
    # Call the provider at an endpoint that fails until an order has run REPAIR.
    CALL_BROKEN = auto()
    REPAIR = auto()
    # Like REPAIR, but through the second provider.
    REPAIR_ELSEWHERE = auto()
    # Pay at the broken endpoint. If the step fails, count up `other` instead, unless that is empty.
    PAY_BROKEN = auto()
    # Pay at a second provider, which declares a rate limit.
    PAY_LIMITED = auto()
    # Send a mail for the tenant `key` after the commit.
    MAIL = auto()
    # Run all further actions in a subflow. If that fails, count up `other`, unless it is empty.
    SUBFLOW = auto()


STOCK = 5
# The mail provider answers each request of this tenant with a 429.
OVER_QUOTA = "over quota"
NO_CALLER = 0


class Action(NamedTuple):
    verb: Verb
    key: str = ""
    other: str = ""
    ms: int = 0


class Goal(StrEnum):
    """What is measured of an order, apart from its charges."""

    # Whether and when it commits.
    COMMIT = auto()
    # Whether and when its mail is sent.
    MAIL = auto()
    # When its last call is settled. Such an order ought to abort, and so free its reservations.
    ABORT = auto()
    # Nothing, because it only sets the scene.
    NONE = auto()


class Order(NamedTuple):
    """An order with the deadline `NO_CALLER` is begun by `tx.start`."""

    at_s: float
    actions: tuple[Action, ...]
    deadline_s: int = 30
    goal: Goal = Goal.COMMIT


class Workload(NamedTuple):
    """Orders, and the deployment that runs them.

    Attributes:
        delays_starts: whether started orders first sleep in the log, like those of `Client.start`.
        clock_s: for how long providers can tell the time, which mails and `Goal.ABORT` need.
        mails_per_s: the mail provider's undeclared limit for all tenants together; 0 is no limit.
        crashes: the shard crashes when the log stores these calls or waits, counted from 1.
        charges_max: how often the manual allows one order to be charged; 0 checks nothing.
    """

    orders: tuple[Order, ...]
    shards: int = 1
    delays_starts: bool = False
    clock_s: int = 0
    mails_per_s: int = 0
    crashes: tuple[int, ...] = ()
    charges_max: int = 0

    @property
    def fingerprint(self) -> str:
        """Tells whether recorded figures belong to this definition."""
        return sha256(repr(self).encode()).hexdigest()[:12]


def write(key: str, *, otherwise: str = "", timeout_ms: int = 0) -> Action:
    return Action(Verb.WRITE, key, otherwise, timeout_ms)


def take(item: str, *, otherwise: str = "") -> Action:
    return Action(Verb.TAKE, item, otherwise)


def sleep(ms: int = 10) -> Action:
    return Action(Verb.SLEEP, ms=ms)


def call(ms: int = 0) -> Action:
    return Action(Verb.CALL, ms=ms)


def pay(ms: int = 0) -> Action:
    return Action(Verb.PAY, ms=ms)


def mail(tenant: str) -> Action:
    return Action(Verb.MAIL, tenant)


def outage(key: str, until_s: float) -> tuple[Order, Order]:
    """One order holds a key while its provider is down, and another ends the outage."""
    holder = Order(0, (write(key), sleep(), Action(Verb.CALL_BROKEN)), NO_CALLER, Goal.NONE)
    return holder, Order(until_s, (Action(Verb.REPAIR),), goal=Goal.NONE)


def slow_holder(key: str, call_ms: int) -> Order:
    """An order that holds a key during one slow call."""
    return Order(0, (write(key), sleep(), call(call_ms)), NO_CALLER, Goal.NONE)
