"""The command line."""

import math
import os
from argparse import ArgumentDefaultsHelpFormatter, ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Sequence
from pathlib import Path
from types import ModuleType

from . import etcd
from .background import KINDS
from .cases import clients, etcd_conditional, faults, large_members, load_curve, rebuild, restart, tenants, ycsb, zones
from .cases.large_members import STEPS
from .load import LANGUAGES, OPERATIONS
from .testbed import DURABILITIES, WORKLOADS

# Each YCSB case's module, workloads, and defaults that differ from those of `_add_ycsb_flags`.
YCSB_CASES: dict[str, tuple[ModuleType, str, dict[str, object]]] = {
    # A shorter measurement can fall between two compactions, or consist of one.
    "headline": (ycsb, "get,put,f", {"durability": "synced", "conflict": "siblings", "warm_up": 1_000_000, "secs": 60}),
    "restart": (restart, "a", {}),
    "tls": (ycsb, "put,get", {"systems": ["dynamo-tls", "dynamo"], "keys": 100_000}),
    "network-volume": (
        ycsb,
        "put,get",
        {
            "systems": ["dynamo"],
            "rounds": 1,
            "keys": 300_000,
            "warm_up": 20_000,
            "durability": "synced",
            "dist": "uniform",
            "cache_mib": 16,
        },
    ),
    "large-data": (
        ycsb,
        "get,put,a",
        {"systems": ["dynamo"], "rounds": 1, "keys": 3_000_000, "warm_up": 100_000, "nodes": 1, "secs": 15},
    ),
}
# The defaults of the cases that run `large_members`.
LARGE_CASES: dict[str, dict[str, object]] = {
    "large-members": {"keys": 2_500_000, "value_bytes": 4096},
    "small-keys": {"keys": 50_000_000, "value_bytes": 16, "nodes": 1},
}


def parse_flags(arguments: Sequence[str]) -> Namespace:
    """Parses the arguments. The result's `run` is the function of the selected case."""
    parser = ArgumentParser(prog="bench/run", description="Runs a benchmark on temporary clusters.")
    cases = parser.add_subparsers(dest="case", required=True)

    def add_case(
        name: str, module: ModuleType, operations: str, allowed: Sequence[str] = OPERATIONS, concurrency: int = 64
    ) -> ArgumentParser:
        case = cases.add_parser(
            name, help=module.__doc__, description=module.__doc__, formatter_class=ArgumentDefaultsHelpFormatter
        )
        case.set_defaults(run=module.run)
        case.add_argument(
            "--workload",
            "--operations",
            dest="operations",
            type=_subset(allowed),
            default=operations,
            help=f"of {','.join(allowed)}",
        )
        case.add_argument(
            "--closed",
            "--concurrency",
            dest="concurrency",
            type=_count,
            default=concurrency,
            help="limit on operations in flight",
        )
        case.add_argument("--records", "--keys", dest="keys", type=_count, default=1000, help="keys per bucket")
        case.add_argument("--value-bytes", type=_count, default=1024, help="size of a value")
        case.add_argument("--results", type=Path, default=_cache() / "bench", help="directory of the result files")
        case.add_argument("--name", default=name, help="the result files are NAME.txt and NAME.json")
        case.add_argument("--no-build", action="store_true", help="use the load programs as they were last built")
        return case

    for name, (module, workloads, defaults) in YCSB_CASES.items():
        _add_ycsb_flags(name, add_case(name, module, workloads, allowed=list(WORKLOADS)), defaults)

    for name, defaults in LARGE_CASES.items():
        _add_large_flags(add_case(name, large_members, ",".join(STEPS), allowed=list(STEPS)), defaults)
    _add_rebuild_flags(add_case("rebuild", rebuild, "get,put", allowed=("get", "put")))

    cost = add_case("clients", clients, "get,put_seen,put,session,touch,cas")
    cost.add_argument("--nodes", type=_list_of(_count), default="3,6,12", help="cluster sizes")
    cost.add_argument("--grow", action="store_true", help="keys, concurrency and rate are for every three nodes")
    cost.add_argument("--rate", type=_count, default=0, help="operations per second, instead of a closed loop")

    latency = add_case("client-faults", faults, "get,put,cas", concurrency=512)
    latency.add_argument("--rate", type=_count, default=500, help="operations per second and client")
    latency.add_argument("--count", type=_count, default=100_000, help="operations per client, in whole periods")
    latency.add_argument(
        "--faults", type=_subset(faults.FAULTS), default="freeze,kill,restart,stall", help="in turn; also `none`"
    )
    latency.add_argument("--period-secs", type=_seconds, default=20, help="time from one fault to the next")
    latency.add_argument("--fault-secs", type=_seconds, default=10, help="time that a node is frozen, dead or stalled")

    traffic = add_case("zones", zones, "get,put")
    traffic.add_argument("--count", type=_count, default=3000, help="operations per measurement")

    shared = add_case("tenants", tenants, "get", concurrency=256)
    shared.add_argument("--nodes", type=_count, default=3, help="cluster size")
    shared.add_argument("--rate", type=_count, default=100, help="operations per second of the light workload")
    shared.add_argument("--one-node", action="store_true", help="send the light workload only to the first node")
    shared.add_argument(
        "--sharing", type=_subset(("false", "true")), default="false,true", help="values of limits.fairSharing"
    )
    shared.add_argument("--bulk", type=_subset(tenants.BULK_LOADS), default="puts,import", help="bulk loads")
    shared.add_argument("--count", type=_count, default=30_000, help="writes per bulk load")
    shared.add_argument("--secs", type=_seconds, default=10, help="duration of the light workload alone")
    shared.add_argument("--settle-secs", type=_seconds, default=12, help="cluster's age at the first measurement")
    shared.add_argument("--languages", type=_subset(LANGUAGES), default="rust", help="the client; only one is used")

    versus = add_case("etcd-conditional", etcd_conditional, "atomic,cas", allowed=etcd_conditional.OPERATIONS)
    versus.set_defaults(languages=["go", "peers"])
    versus.add_argument(
        "--etcd-threads",
        type=_count,
        default=etcd.default_threads(),
        help="GOMAXPROCS of a member; by default as many as a node has request threads",
    )

    curve = add_case("load", load_curve, "get,put", allowed=("get", "put"))
    _add_load_flags(curve)

    for case in (cost, latency, traffic):
        case.add_argument("--languages", type=_subset(LANGUAGES), default=",".join(LANGUAGES), help="clients")
    for case in (latency, traffic):
        case.add_argument("--nodes", type=_count, default=6, help="cluster size")
    for case, seconds, rounds in ((cost, 2, 1), (versus, 3, 5), (curve, 2, 3)):
        case.add_argument(
            "--seconds", "--secs", dest="secs", type=_seconds, default=seconds, help="duration of a measurement"
        )
        case.add_argument("--rounds", type=_count, default=rounds, help="repetitions of all measurements")
        # A new cluster does more background work for about 10 s.
        case.add_argument("--settle-secs", type=_seconds, default=12, help="cluster's age at the first measurement")
    for case in (cost, traffic, versus, curve):
        case.add_argument("--idle-secs", type=_seconds, default=3, help="duration of the measurement without load")
    for case in (cost, latency, versus):
        case.add_argument("--warm-up", type=float, help="seconds per client, instead of each language's default")
    return parser.parse_args(arguments)


def _add_ycsb_flags(name: str, case: ArgumentParser, defaults: dict[str, object]) -> None:
    case.set_defaults(languages=["kvbench"], systems=["dynamo", "cassandra"], keys=1_000_000, volume="local")
    case.add_argument("--nodes", type=_count, default=3, help="cluster size")
    case.add_argument("--durability", choices=DURABILITIES, default="written", help="state of an acknowledged write")
    case.add_argument("--conflict", choices=("lww", "siblings"), default="lww", help="Dynamo's conflict resolution")
    case.add_argument("--dist", choices=("zipf", "uniform"), default="zipf", help="key distribution")
    case.add_argument("--cache-mib", type=_count, help="size of a Dynamo node's caches, instead of its default")
    case.add_argument("--warm-up", type=int, help="operations per workload, instead of waiting for a stable cost")
    case.add_argument("--secs", type=_seconds, default=25, help="duration of a measurement")
    case.add_argument("--rounds", "--pairs", type=_count, default=5, help="measurements per system and workload")
    case.add_argument("--settle-secs", type=_seconds, default=5, help="quiet time that marks the end of compactions")
    case.add_argument("--idle-secs", type=_seconds, default=5, help="duration of the measurement without load")
    case.add_argument("--foreign-max", type=float, default=0.3, help="cores of other load that invalidate a round")
    if name == "network-volume":
        case.add_argument("--volume", choices=("local", "network"), default="network", help="the nodes' disk")
    case.set_defaults(**defaults)


def _add_dataset_flags(case: ArgumentParser) -> None:
    case.set_defaults(languages=["kvbench"])
    case.add_argument("--nodes", type=_count, default=3, help="cluster size")
    case.add_argument("--partitions", type=_count, default=256, help="partitions of Dynamo's ring")
    case.add_argument("--cgroup", type=Path, help="directory of a memory cgroup; without it, memory is unlimited")
    case.add_argument("--memory-mib", type=_count, default=1024, help="limit of each member, with --cgroup")
    case.add_argument("--secs", type=_seconds, default=20, help="duration of a measurement of requests")
    case.add_argument("--settle-secs", type=_seconds, default=2, help="quiet time that marks the end of compactions")


def _add_large_flags(case: ArgumentParser, defaults: dict[str, object]) -> None:
    _add_dataset_flags(case)
    case.add_argument("--percent", type=_list_of(_count), default="10,100", help="sizes, as shares of --records")
    case.add_argument("--ttl-secs", type=_count, default=30, help="TTL of the records that expire")
    case.set_defaults(**defaults)


def _add_rebuild_flags(case: ArgumentParser) -> None:
    _add_dataset_flags(case)
    # Each partition is then as large as on a member with 12 GB and the default ring.
    case.set_defaults(keys=700_000, partitions=16, secs=10)
    case.add_argument("--systems", type=_subset(rebuild.SYSTEMS), default="dynamo,cassandra", help="systems")
    case.add_argument("--loads", type=_subset(rebuild.LOADS), default=",".join(rebuild.LOADS), help="Dynamo's clients")
    case.add_argument("--work", type=_subset(list(KINDS)), default="replace", help=f"Dynamo's, of {','.join(KINDS)}")
    case.add_argument("--rounds", type=_count, default=3, help="repetitions per system, work and load")
    case.add_argument("--ttl", action="store_true", help="give all of Dynamo's records a TTL")
    case.add_argument("--baseline-secs", type=_seconds, default=50, help="unmeasured load before the work")


def _add_load_flags(case: ArgumentParser) -> None:
    case.set_defaults(languages=["go", "peers"])
    case.add_argument(
        "--systems", type=_subset(load_curve.SYSTEMS), help=f"of {','.join(load_curve.SYSTEMS)}, instead of all"
    )
    case.add_argument(
        "--loads", type=_list_of(_load), default="1,100/s,500/s,2000/s,64", help="N in flight, or N/s in an open loop"
    )
    case.add_argument("--node", type=_binary, help="node binary of `dynamo`, instead of the one beside dynamo-local")
    case.add_argument("--baseline-node", type=_binary, help="node binary of `baseline`, a second Dynamo cluster")
    case.add_argument("--warm-up", type=float, default=2, help="seconds of unmeasured load per system")
    case.add_argument("--jvm-warm-up", type=float, default=90, help="the same for Cassandra")


def _load(text: str) -> load_curve.Load:
    return load_curve.Load(_count(text.removesuffix("/s")), is_rate=text.endswith("/s"))


def _binary(text: str) -> Path:
    if not (Path(text).is_file() and os.access(text, os.X_OK)):
        raise ArgumentTypeError(f"{text!r} is not an executable file")
    return Path(text).resolve()


def _cache() -> Path:
    base = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("DYNAMO_CACHE") or base / "dynamo-kubernetes")


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def _seconds(text: str) -> float:
    try:
        if 0 < float(text) < math.inf:
            return float(text)
    except ValueError:
        pass
    raise ArgumentTypeError(f"{text!r} is not a positive number of seconds")


def _list_of[T](parse_item: Callable[[str], T]) -> Callable[[str], list[T]]:
    return lambda text: list(dict.fromkeys(map(parse_item, text.split(","))))


def _subset(choices: Sequence[str]) -> Callable[[str], list[str]]:
    def parse_choice(text: str) -> str:
        if text not in choices:
            raise ArgumentTypeError(f"{text!r} is not one of {', '.join(choices)}")
        return text

    return _list_of(parse_choice)
