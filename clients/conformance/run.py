#!/usr/bin/env python3
"""Runs the conformance vectors in this directory against a client. See README.md."""

import argparse
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from runner.cluster import TIMEOUTS
from runner.notation import VectorLoader
from runner.program import Program
from runner.script import MESSAGE_CHARS_MAX, Mismatch
from runner.steps import run_vector

HERE = Path(__file__).resolve().parent


def run_worker(vectors: Iterator[dict[str, Any]], arguments: argparse.Namespace) -> int:
    """Runs vectors from a shared iterator, with its own program. Returns the number of failures."""
    program, failed = Program(arguments.command), 0
    for vector in vectors:
        try:
            run_vector(vector, program, arguments.background_probes, arguments.endpoint_streams)
        except Mismatch as mismatch:
            print(f"{vector['name']}\n    {str(mismatch)[:MESSAGE_CHARS_MAX]}", flush=True)
            failed += 1
            # Restart the program, so that this failure cannot affect the next vector.
            program.close()
            program = Program(arguments.command)
    program.close()
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", metavar="TEXT", help="run only vectors whose name contains the text")
    parser.add_argument("--jobs", default=3, type=int, metavar="N", help="programs to run in parallel (default: 3)")
    parser.add_argument("--background-probes", action="store_true", help="see `after_probe` in README.md")
    parser.add_argument("--endpoint-streams", action="store_true", help="allow any request on an endpoint's stream")
    parser.add_argument("--no-routing", action="store_true", help="skip the vectors that have a ring")
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="the client's test program, after --")
    arguments = parser.parse_args()
    vectors = [
        vector
        for file in sorted(HERE.glob("*.yaml"))
        for vector in yaml.load(file.read_bytes(), VectorLoader)
        if arguments.only in vector["name"] and not (arguments.no_routing and "ring" in vector)
    ]
    # A program's first call can be slow, so the vectors with short timeouts run last.
    vectors.sort(key=lambda vector: bool(TIMEOUTS.keys() & vector.get("options", {})))
    jobs, remaining = max(1, min(arguments.jobs, len(vectors))), iter(vectors)
    with ThreadPoolExecutor(jobs) as pool:
        failed = sum(pool.map(run_worker, [remaining] * jobs, [arguments] * jobs))
    print(f"{len(vectors) - failed} passed, {failed} failed")
    return 0 if vectors and not failed else 1


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    # Exit without joining the threads of silent nodes.
    os._exit(code)
