"""The figures of one workload on one release."""

from typing import NamedTuple


class Figures(NamedTuple):
    """Times are in simulated seconds from the start.

    Attributes:
        commits_s: when each measured order committed or sent its mail, in ascending order.
        charges: the charges at the providers, including voided ones, and the requests for mails.
        order_charges_max: the most charges of any one order.
        aborts_s: when the last of the orders that ought to abort had its calls settled.
        failure: why the simulator has rejected the run, in which case there are no figures.
    """

    commits_s: tuple[float, ...] = ()
    charges: int = 0
    order_charges_max: int = 0
    aborts_s: float = 0
    failure: str = ""
