"""Carries out the calls of the vectors (clients/vectors/README.md), with `--async` by the other client."""

from __future__ import annotations

import asyncio
import inspect
import json
import sys
from typing import Any

import dynamo_kv
from dynamo_kv import AsyncClient, Client, Conflict, Error, Found, Quorum

KINDS = {
    dynamo_kv.Conflict: "conflict",
    dynamo_kv.Invalid: "invalid",
    dynamo_kv.Unavailable: "unavailable",
    dynamo_kv.Denied: "denied",
}


def merge(item: str) -> Any:
    return lambda values: ",".join(sorted({item, *b",".join(values).decode().split(",")} - {""}))


class Program:
    def __init__(self, kind: type[Client | AsyncClient]) -> None:
        self.kind = kind
        self.kv: Any = None
        self.last: dict[str, Found] = {}
        self.silence = 0.0

    async def answer(self, line: dict[str, Any]) -> dict[str, Any]:
        so_far: dict[str, Any] = {}
        try:
            if line["call"].startswith("watch"):
                await self.watch(line, so_far)
                return so_far
            return show(await self.carry_out(line))
        except Error as error:
            told = {
                name: getattr(error, name)
                for name in ("operation", "bucket", "key", "reason", "node", "attempts", "outcome")
            }
            if isinstance(error, Conflict):
                told["there"] = show(error.there)["found"]
            return so_far | {
                "error": {"kind": KINDS[type(error)]} | {name: one for name, one in told.items() if one is not None}
            }

    async def watch(self, line: dict[str, Any], answer: dict[str, Any]) -> None:
        watch = getattr(self.kv, line["call"])(line.get("key", line.get("prefix")), silence=self.silence)
        told = answer["told"] = []
        if line["call"] == "watch_prefix":
            told += [{"key": key} | show(found)["found"] for key, found in (await self.wait(watch.initial())).items()]
            told.append({"ready": True})
        while len(told) < line["take"]:
            if told:
                await asyncio.sleep(line.get("pause_ms", 0) / 1000)
            found = next(watch) if self.kind is Client else await anext(watch)
            told.append({"key": found.key} | show(found)["found"])
        answer.update(followed=watch.followed, replicas=watch.replicas)
        await self.wait(watch.close())

    async def carry_out(self, line: dict[str, Any]) -> Any:
        call, key = line.pop("call"), line.pop("key", "")
        quorum = Quorum(**line.pop("quorum", {}))
        if call == "open":
            if self.kv:
                await self.wait(self.kv.close())
            self.last, self.silence = {}, line["silence_ms"] / 1000
            times = {"timeout": line["operation_ms"] / 1000, "attempt_timeout": line["attempt_ms"] / 1000}
            self.kv = self.kind(line["bucket"], endpoint=line["endpoint"], quorum=quorum, **times)
            return None
        kv = self.kv.with_options(quorum=quorum)
        if "ttl_ms" in line:
            line["ttl"] = line.pop("ttl_ms") / 1000
        if "item" in line:
            line["merge"] = merge(line.pop("item"))
        seen = self.last.get(key) if line.pop("seen", False) or call in ("replace", "touch") else None
        if call in ("get_many", "keys"):
            return await self.wait(getattr(kv, call)(*line.values()))
        if call == "ensure_bucket":
            return await self.wait(kv.ensure_bucket(line.pop("conflict"), **line))
        if call.startswith(("counter_", "set_")):
            kind, _, method = call.partition("_")
            arguments = line.get("members", list(line.values()))
            return await self.wait(getattr(getattr(kv, kind)(key), method)(*arguments))
        if seen is not None and call == "put":
            line["seen"] = seen
        else:
            key = key if seen is None else seen
        found = await self.wait(getattr(kv, call)(key, **line))
        if isinstance(found, Found):
            self.last[found.key] = found
        return found

    async def wait(self, result: Any) -> Any:
        if inspect.isasyncgen(result):
            return [one async for one in result]
        if inspect.isgenerator(result):
            return list(result)
        return await result if inspect.isawaitable(result) else result


def show(result: Any) -> dict[str, Any]:
    if isinstance(result, Found):
        found = {
            "values": [value.decode() for value in result.values],
            "context": result.context.decode(),
            "deleted": result.deleted,
            "expires_at_ms": round(result.expires_at.timestamp() * 1000) if result.expires_at else 0,
        }
        return {"found": found}
    if isinstance(result, dict):
        return {"many": {key: show(found)["found"] for key, found in result.items()}}
    if isinstance(result, set):
        return {"members": sorted(result)}
    if isinstance(result, list):
        return {"keys": result}
    return {"done": True} if result is None else {"number": result}


async def main() -> None:
    program = Program(AsyncClient if "--async" in sys.argv else Client)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await program.answer(json.loads(line))), flush=True)


asyncio.run(main())
