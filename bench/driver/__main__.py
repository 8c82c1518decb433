"""Runs one case. The exit status is 1 if the case could not be completed, or if an operation failed."""

import os
import platform
import shutil
import signal
import sys
from argparse import Namespace
from datetime import UTC, datetime
from types import FrameType

from .flags import parse_flags
from .load import build
from .process import BenchError
from .report import Report

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def _on_stop_signal(number: int, _frame: FrameType | None) -> None:
    # A second signal would interrupt the cleanup.
    for each in STOP_SIGNALS:
        signal.signal(each, signal.SIG_IGN)
    sys.exit(128 + number)


def _run(flags: Namespace) -> None:
    if not flags.no_build:
        for language in flags.languages:
            build(language)
    metadata = {
        "started": datetime.now(UTC).isoformat(timespec="seconds"),
        "machine": {"platform": platform.platform(), "cores": len(os.sched_getaffinity(0))},
        "dynamo_local": shutil.which("dynamo-local"),
        "flags": {name: value for name, value in vars(flags).items() if name != "run"},
        "environment": {name: os.environ.get(name) for name in ("DYNAMO_ROUTING", "DYNAMO_HEDGING")},
    }
    report = Report(flags.results, flags.name, metadata)
    flags.run(flags, report)
    if report.failed:
        raise BenchError(f"{report.failed} operations failed")


def main() -> None:
    """Runs the case that the arguments select."""
    flags = parse_flags(sys.argv[1:])
    for number in STOP_SIGNALS:
        signal.signal(number, _on_stop_signal)
    try:
        _run(flags)
    except BenchError as error:
        sys.exit(f"bench: error: {error}")


main()
