"""All seeded bugs."""

from typing import Final

from seeded.bugs_of_core import CORE
from seeded.bugs_of_log import LOG
from seeded.bugs_of_services import SERVICES
from seeded.bugs_of_shards import SHARDS
from seeded.bugs_of_subflows import SUBFLOWS
from seeded.bugs_of_syncs import SYNCS
from seeded.bugs_of_time import TIME

BUGS: Final = (*CORE, *SHARDS, *LOG, *SERVICES, *SYNCS, *SUBFLOWS, *TIME)
