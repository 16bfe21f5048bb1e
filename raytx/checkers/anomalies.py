"""Find and name Adya's anomalies in a history whose versions are known."""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import StrEnum
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

# The maximum number of cycles reported per history. Further cycles would add no information.
CYCLES_MAX: Final = 10


class Anomaly(StrEnum):
    """The kinds of anomalies, under the names of Adya and of the Hermitage suite."""

    G0 = "G0, dirty write"
    G1A = "G1a, aborted read"
    G1B = "G1b, intermediate read"
    G1C = "G1c, circular information flow"
    LOST_UPDATE = "P4, lost update"
    G_SINGLE = "G-single, read skew"
    G2 = "G2-item, write skew"
    REAL_TIME = "real-time order, stale read"
    # The following anomalies are reads that no ordering of a key's versions can explain.
    LOST_WRITE = "lost write"
    GARBAGE = "garbage read"
    DIVERGED = "incompatible orders"
    INTERNAL = "internal inconsistency"


class Access(NamedTuple):
    """One version of one key; version 0 is the state before the first write."""

    key: str
    version: int


class Edge(NamedTuple):
    kind: int
    key: str


class ObservedTransaction(msgspec.Struct):
    name: str
    reads: list[Access] = []
    writes: list[Access] = []
    # The transactions known to precede this one, from session order or commit numbers.
    after: list[str] = []


class Found(NamedTuple):
    """An anomaly and its transactions, which form a cycle or are involved in one bad read."""

    anomaly: Anomaly
    names: tuple[str, ...]
    text: str


# The kinds of dependency. A lower value is stronger evidence of an anomaly.
_WW = 0
_WR = 1
_RW = 2
_KIND_NAMES = ("ww", "wr", "rw")
Edges = dict[str, dict[str, Edge]]
# A dependency consists of the earlier and the later transaction, its kind, and the key.
_Dependency = tuple[ObservedTransaction, ObservedTransaction, int, str]


def find_anomalies(transactions: Iterable[ObservedTransaction]) -> list[Found]:
    """Return the intermediate reads of committed transactions, and up to ten dependency cycles.

    The check follows Adya's definitions and Elle. Every key has an order of versions. The writer of
    a version depends on the writer of the previous version (ww), a reader depends on the version's
    writer (wr), and a transaction that overwrites a version depends on its readers (rw). A cycle
    means that no serial order explains the history.
    """
    by_name = {transaction.name: transaction for transaction in transactions}
    writers = _writers_by_version(by_name.values())
    found = list(_intermediate_reads(by_name.values(), writers))
    edges = _edges(by_name, _dependencies(by_name, writers))
    for _ in range(CYCLES_MAX):
        cycle = _worst_cycle(edges)
        if cycle is None:
            break
        found.append(_classified(cycle, edges, by_name))
        # Remove an edge, so that the next search finds another cycle.
        edges[cycle[0]].pop(cycle[1])
    return found


def _writers_by_version(
    transactions: Iterable[ObservedTransaction],
) -> dict[str, dict[int, ObservedTransaction]]:
    writers: defaultdict[str, dict[int, ObservedTransaction]] = defaultdict(dict)
    for transaction in transactions:
        for key, version in transaction.writes:
            writers[key][version] = transaction
    return writers


def _intermediate_reads(
    transactions: Iterable[ObservedTransaction],
    writers: Mapping[str, Mapping[int, ObservedTransaction]],
) -> Iterable[Found]:
    for reader in transactions:
        for key, version in reader.reads:
            writer = writers.get(key, {}).get(version)
            if writer is None or writer is reader:
                continue
            if version < max(own for name, own in writer.writes if name == key):
                text = (
                    f"{reader.name} read version {version} of {key}, which {writer.name} wrote "
                    "and then overwrote"
                )
                yield Found(Anomaly.G1B, (reader.name, writer.name), text)


def _edges(names: Iterable[str], dependencies: Iterable[_Dependency]) -> Edges:
    edges: Edges = {name: {} for name in names}
    for first, then, kind, key in dependencies:
        known = edges[first.name].get(then.name)
        if first is not then and (known is None or kind < known.kind):
            edges[first.name][then.name] = Edge(kind, key)
    return edges


def _dependencies(
    by_name: Mapping[str, ObservedTransaction],
    writers: Mapping[str, Mapping[int, ObservedTransaction]],
) -> Iterable[_Dependency]:
    readers: defaultdict[Access, list[ObservedTransaction]] = defaultdict(list)
    for transaction in by_name.values():
        for name in transaction.after:
            yield by_name[name], transaction, _WW, "order"
        for access in transaction.reads:
            readers[access].append(transaction)
    for key, versions in writers.items():
        for last, version in pairwise([0, *sorted(versions)]):
            if last in versions:
                yield versions[last], versions[version], _WW, key
            for reader in readers[Access(key, last)]:
                yield reader, versions[version], _RW, key
            for reader in readers[Access(key, version)]:
                yield versions[version], reader, _WR, key


def _worst_cycle(edges: Edges) -> list[str] | None:
    """Return a cycle of the most serious kind. The list ends with its first node again."""
    cycle = _cycle(edges, _RW)
    if cycle is None:
        return None
    return _cycle(edges, _WW) or _cycle(edges, _WR) or _fewest_rw(cycle, edges)


def _cycle(edges: Edges, kind_max: int) -> list[str] | None:
    sorter: TopologicalSorter[str] = TopologicalSorter()
    for name, then in edges.items():
        for other, edge in then.items():
            if edge.kind <= kind_max:
                sorter.add(other, name)
    try:
        sorter.prepare()
    except CycleError as error:
        return list(error.args[1])
    return None


def _fewest_rw(cycle: list[str], edges: Edges) -> list[str]:
    """Try to find a cycle that uses only one rw edge of `cycle`; otherwise return `cycle`."""
    for first, then in pairwise(cycle):
        if edges[first][then].kind == _RW:
            path = _path(edges, then, first)
            if path is not None:
                return [first, *path]
    return cycle


def _path(edges: Edges, start: str, end: str) -> list[str] | None:
    came: dict[str, str] = {start: ""}
    waiting = deque([start])
    while waiting:
        name = waiting.popleft()
        if name == end:
            path = [name]
            while came[path[-1]]:
                path.append(came[path[-1]])
            return path[::-1]
        for then, edge in edges[name].items():
            if edge.kind < _RW and then not in came:
                came[then] = name
                waiting.append(then)
    return None


def _classified(
    cycle: list[str], edges: Edges, by_name: Mapping[str, ObservedTransaction]
) -> Found:
    steps = [(first, edges[first][then], then) for first, then in pairwise(cycle)]
    kinds = [edge.kind for _, edge, _ in steps]
    if _RW in kinds:
        anomaly = Anomaly.G_SINGLE if kinds.count(_RW) == 1 else Anomaly.G2
        if _lost_update([by_name[name] for name in cycle[:-1]]):
            anomaly = Anomaly.LOST_UPDATE
    else:
        anomaly = Anomaly.G1C if _WR in kinds else Anomaly.G0
    text = cycle[0] + "".join(
        f" -{_KIND_NAMES[edge.kind]} {edge.key}-> {then}" for _, edge, then in steps
    )
    return Found(anomaly, tuple(cycle[:-1]), text)


def _lost_update(members: list[ObservedTransaction]) -> bool:
    if len(members) != 2:  # noqa: PLR2004 - it takes two
        return False
    one, other = (
        {access for access in each.reads if access.key in {key for key, _ in each.writes}}
        for each in members
    )
    return bool(one & other)
