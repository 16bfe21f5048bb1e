"""The arena together with the swaps of desks, written against commit 417db3c4 (release 0.6.0).

It stays as it is, because the data in the folder `0.6.0-417db3c4` was made with it.
"""

from raytx import App
from release import arena, swapping

# The keys of the started orders that have not begun
BACKLOG = [f"backlog-{number}" for number in range(8)]
app = App(services=[*arena.services, *swapping.services], flows=[*arena.app.flows, *swapping.app.flows])
