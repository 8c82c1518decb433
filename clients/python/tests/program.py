"""Runs the calls of the conformance vectors (clients/conformance/README.md). `--async` selects the asyncio client."""

import asyncio
import contextlib
import inspect
import json
import sys
from typing import Any

import dynamo_kv
from dynamo_kv import AsyncClient, Client, Conflict, Error, Found, MapChange, MapValue, Quorum

KINDS = {
    dynamo_kv.Conflict: "conflict",
    dynamo_kv.Invalid: "invalid",
    dynamo_kv.Unavailable: "unavailable",
    dynamo_kv.Denied: "denied",
}
CRDTS = ("counter", "set", "flag", "register", "map")
ERROR_FIELDS = ("operation", "bucket", "key", "reason", "node", "attempts", "outcome")
# The answer's field for calls whose result is neither a `Found` nor None.
RESULT_FIELDS = {
    "get_many": "many",
    "keys": "keys",
    "counter_add": "number",
    "counter_get": "number",
    "put_if_present": "written",
    "set_members": "members",
    "flag_get": "flag",
    "register_get": "register",
    "map_get": "map",
}


def merge(item: str) -> Any:
    return lambda values: ",".join(sorted({item, *b",".join(values).decode().split(",")} - {""}))


def map_change(change: dict[str, Any]) -> Any:
    field = change.pop("field")
    [(name, argument)] = change.items()
    arguments = [] if name == "remove" else argument if isinstance(argument, list) else [argument]
    return getattr(MapChange, name)(field, *arguments)


class Program:
    def __init__(self, kind: type[Client | AsyncClient]) -> None:
        self.kind = kind
        self.kv: Any = None
        self.last: dict[str, Found] = {}
        self.silence = 0.0

    async def answer(self, line: dict[str, Any]) -> dict[str, Any]:
        call = line.pop("call")
        answer: dict[str, Any] = {}
        try:
            if call == "status":
                return dict(vars(self.kv.status()))
            if call.startswith("watch"):
                await self.watch(call, line, answer)
                return answer
            if call == "lock":
                await self.lock(line, answer)
                return answer
            if call == "counter_add_in_window":
                counted = self.kv.counter(line["key"]).add_in_window(line["by"], window=line["window_ms"] / 1000)
                number, remaining = await self.wait(counted)
                return {"number": number, "remaining_ms": round(remaining * 1000)}
            result = await self.execute(call, line)
        except Error as error:
            details = {name: getattr(error, name) for name in ERROR_FIELDS if getattr(error, name) is not None}
            if isinstance(error, Conflict):
                details["there"] = error.current
            [kind] = [name for base, name in KINDS.items() if isinstance(error, base)]
            return answer | {"error": {"kind": kind, "message": str(error)} | details}
        if call in RESULT_FIELDS:
            return {RESULT_FIELDS[call]: result}
        return {"done": True} if result is None else {"found": result}

    async def lock(self, line: dict[str, Any], answer: dict[str, Any]) -> None:
        hold_s, cancel_s = line.get("hold_ms", 0) / 1000, line.get("cancel_ms", 0) / 1000
        # A blocking call cannot be cancelled, so its timeout ends the wait.
        timeout = cancel_s if cancel_s and self.kind is Client else line["wait_ms"] / 1000
        lock = self.kv.lock(line["key"], ttl=line["ttl_ms"] / 1000, timeout=timeout)

        async def hold() -> None:
            async with lock as held:
                answer.update(token=held.token, signalled=True)
                await asyncio.sleep(hold_s)
                answer["signalled"] = False

        try:
            if cancel_s:
                with contextlib.suppress(TimeoutError, Conflict):
                    if self.kind is Client:
                        with lock:
                            pass
                    else:
                        await asyncio.wait_for(hold(), cancel_s)
                        return
                answer["cancelled"] = True
            elif self.kind is Client:
                with lock as held:
                    answer.update(token=held.token, signalled=held.wait_lost(hold_s))
            else:
                await hold()
        except Error as error:
            if error.reason != "LOCK_LOST":
                raise
            answer["lost"] = True

    async def watch(self, call: str, line: dict[str, Any], answer: dict[str, Any]) -> None:
        watch = getattr(self.kv, call)(line.get("key", line.get("prefix")), silence=self.silence)
        events = answer["told"] = []
        if call == "watch_prefix":
            events += [{"key": key} | to_json(found) for key, found in (await self.wait(watch.initial())).items()]
            events.append({"ready": True})
        while len(events) < line["take"]:
            if events:
                await asyncio.sleep(line.get("pause_ms", 0) / 1000)
            found = next(watch) if self.kind is Client else await anext(watch)
            events.append({"key": found.key} | to_json(found))
        answer.update(followed=watch.followed, replicas=watch.replicas)
        await self.wait(watch.close())

    async def execute(self, call: str, line: dict[str, Any]) -> Any:
        quorum = Quorum(**line.pop("quorum", {}))
        if call == "open":
            if self.kv:
                await self.wait(self.kv.close())
            self.last, self.silence = {}, line["silence_ms"] / 1000
            timeouts = {"timeout": line["operation_ms"] / 1000, "attempt_timeout": line["attempt_ms"] / 1000}
            routing = {name: line[name] for name in ("routing", "zone", "hedging", "background") if name in line}
            self.kv = self.kind(line["bucket"], endpoint=line["endpoint"], quorum=quorum, **timeouts, **routing)
            return None
        kv = self.kv.with_options(quorum=quorum)
        for name in "ttl", "initial_ttl":
            if f"{name}_ms" in line:
                line[name] = line.pop(f"{name}_ms") / 1000
        if call == "update_atomic":
            union = merge(line.pop("item"))
            line["function"] = lambda found: union(found.values)
        if "item" in line:
            line["merge"] = merge(line.pop("item"))
        if "conflict" in line:
            line["policy"] = line.pop("conflict")
        if "changes" in line:
            line["changes"] = [map_change(change) for change in line["changes"]]
        if "key" not in line:
            return await self.wait(getattr(kv, call)(**line))
        key = line.pop("key")
        kind, _, method = call.partition("_")
        if kind in CRDTS:
            members = line.pop("members", [])
            return await self.wait(getattr(getattr(kv, kind)(key), method)(*members, **line))
        seen = self.last.get(key) if line.pop("seen", False) or call in ("replace", "touch", "delete_if") else None
        if seen is not None and call == "put":
            line["seen"] = seen
        elif seen is not None:
            key = seen
        found = await self.wait(getattr(kv, call)(key, **line))
        if call == "delete_if":
            return None
        if isinstance(found, Found):
            self.last[found.key] = found
        return found

    async def wait(self, result: Any) -> Any:
        if inspect.isasyncgen(result):
            return [item async for item in result]
        if inspect.isgenerator(result):
            return list(result)
        return await result if inspect.isawaitable(result) else result


def to_json(value: Any) -> Any:
    """Converts the types that `json` cannot serialize."""
    if isinstance(value, Found):
        data = {kind: getattr(value, kind) for kind in CRDTS if getattr(value, kind) is not None}
        expiry = round(value.expires_at.timestamp() * 1000) if value.expires_at else 0
        found = {"values": value.values, "context": value.context, "deleted": value.deleted, "expires_at_ms": expiry}
        info = {"fencing_token": value.fencing_token, "fallbacks_counted": value.fallbacks_counted}
        return found | info | ({"data": data} if data else {})
    if isinstance(value, MapValue):
        return vars(value)
    return value.decode() if isinstance(value, bytes) else sorted(value)


async def main() -> None:
    program = Program(AsyncClient if "--async" in sys.argv else Client)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await program.answer(json.loads(line)), default=to_json), flush=True)


asyncio.run(main())
