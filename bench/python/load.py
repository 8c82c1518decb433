"""Generates load with the asyncio client. Reads one JSON job per line, and prints one JSON result per job."""

import asyncio
import contextlib
import json
import os
import sys
import time
from typing import Any

from dynamo_kv import AsyncClient, Conflict, Error, Found

SESSION_TTL_S, SESSION_TOLERANCE = 3600, 0.01
KEY_PREFIXES = {"cas": "cas-", "atomic": "cas-", "session": "session-", "touch": "touch-"}


class Workload:
    """The operations on one bucket, and the last results that they continue from."""

    def __init__(self, bucket: str) -> None:
        self._kv = AsyncClient(bucket)
        self._last_put: dict[str, Found] = {}
        self._last_cas: dict[str, Found] = {}

    async def execute(self, operation: str, key: str, value: bytes) -> None:
        """Executes one operation."""
        match operation:
            case "get":
                await self._kv.get(key)
            case "put":
                await self._kv.put(key, value)
            case "put_seen":
                self._last_put[key] = await self._kv.put(key, value, seen=self._last_put.get(key))
            case "cas":
                await self._compare_and_swap(key, value)
            case "atomic":
                await self._kv.update_atomic(key, lambda _: value)
            case "session" | "touch":
                tolerance = SESSION_TOLERANCE if operation == "session" else 0
                if not await self._kv.get_and_touch(key, SESSION_TTL_S, tolerance=tolerance):
                    with contextlib.suppress(Conflict):
                        await self._kv.create(key, value, ttl=SESSION_TTL_S)
            case _:
                raise ValueError(f"unknown operation {operation!r}")

    async def _compare_and_swap(self, key: str, value: bytes) -> None:
        last = self._last_cas.get(key)
        try:
            self._last_cas[key] = await (self._kv.replace(last, value) if last else self._kv.create(key, value))
        except Conflict as conflict:
            self._last_cas[key] = conflict.current


async def run_job(workload: Workload, job: dict[str, Any]) -> dict[str, Any]:
    """Runs a job in a closed loop, or in an open loop if it has a rate."""
    operations, rate, value = job["operations"], job.get("rate", 0), os.urandom(job["value_bytes"])
    latencies: dict[str, list[int]] = {operation: [] for operation in operations}
    errors: list[str] = []
    numbers, job_started = iter(range(job["count"])), time.monotonic()

    async def work() -> None:
        for number in numbers:
            operation = operations[number % len(operations)]
            key = f"{KEY_PREFIXES.get(operation, '')}key-{number % job['keys']}"
            started = job_started + number / rate if rate else time.monotonic()
            if rate:
                await asyncio.sleep(started - time.monotonic())
            try:
                await workload.execute(operation, key, value)
            except Error as error:
                errors.append(str(error))
            else:
                latencies[operation].append(round((time.monotonic() - started) * 1e6))

    await asyncio.gather(*(work() for _ in range(job["concurrency"])))
    return {
        "seconds": time.monotonic() - job_started,
        "failed": len(errors),
        "first_error": errors[0] if errors else "",
        "latencies_us": latencies,
    }


async def main() -> None:
    """Runs jobs until the end of the input."""
    workloads: dict[str, Workload] = {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        job = json.loads(line)
        if job["bucket"] not in workloads:
            workloads[job["bucket"]] = Workload(job["bucket"])
        print(json.dumps(await run_job(workloads[job["bucket"]], job)), flush=True)


asyncio.run(main())
