"""The client in forking and green-threaded servers. Each program runs in its own process."""

import os
import pickle
import socket
import subprocess
import sys
import textwrap
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dynamo_kv import AsyncClient, Client
from dynamo_kv.testing import Ring

ROOT = Path(__file__).parent.parent
PRELUDE = """
import asyncio, multiprocessing, os, threading, time
from dynamo_kv import AsyncClient, Client, Invalid
from tests.helpers import wait_for_streams
LONG_TIMEOUTS = {"timeout": 30, "attempt_timeout": 10}

def in_child(work, method="fork"):
    worker = multiprocessing.get_context(method).Process(target=work, daemon=True)
    worker.start()
    worker.join(30)
    worker.kill()
    assert worker.exitcode == 0, worker.exitcode
"""


def run(program: str, prelude: str = PRELUDE) -> None:
    # Without interpreter shutdown, during which daemon threads would still be inside gRPC.
    source = prelude + textwrap.dedent(program) + "\nimport os; os._exit(0)"
    subprocess.run([sys.executable, "-c", source], check=True, timeout=120, cwd=ROOT)


def test_a_fork_with_busy_threads_and_a_watch(dynamo: Ring) -> None:
    run("""
        import dynamo_kv._process
        dynamo_kv._process.DRAIN_S = 60
        kv, seen = Client("fork-busy", **LONG_TIMEOUTS), threading.Event()

        def write():
            while True:
                kv.put("hot", "x")

        def read():
            while True:
                kv.get("parent")

        def follow():
            for found in kv.watch_prefix():
                if found.key == "last":
                    seen.set()

        kv.put("parent", "1")
        for target in read, read, write, follow:
            threading.Thread(target=target, daemon=True).start()
        for _ in range(30):
            wait_for_streams(kv, 1)
            in_child(lambda: [kv.get("parent").text for _ in range(3)])
        in_child(lambda: wait_for_streams(kv, 1))
        kv.put("last", "x")
        assert seen.wait(30)
    """)


def test_a_child_fails_with_advice_if_a_request_outlasts_the_wait() -> None:
    run("""
        import socket, dynamo_kv._process
        dynamo_kv._process.DRAIN_S = 0.05
        silent = socket.create_server(("127.0.0.1", 0))
        kv = Client(endpoint=f"127.0.0.1:{silent.getsockname()[1]}", routing=False, **LONG_TIMEOUTS)
        threading.Thread(target=kv.get, args=("a",), daemon=True).start()
        connection = silent.accept()

        def work():
            try:
                kv.get("a")
            except Invalid as error:
                os._exit(0 if "in flight" in str(error) else 1)

        in_child(work)
    """)


def test_a_child_of_a_parent_that_used_asyncio_fails_with_advice(dynamo: Ring) -> None:
    run("""
        kv = AsyncClient("fork-async", **LONG_TIMEOUTS)
        in_child(lambda: asyncio.run(kv.put("unused so far", "1")))
        asyncio.run(kv.put("parent", "1"))

        def work():
            for call in lambda: asyncio.run(kv.get("parent")), lambda: Client().get("parent"):
                try:
                    call()
                except Invalid as error:
                    assert "'spawn'" in str(error)
                else:
                    os._exit(1)

        for _ in range(3):
            in_child(work)
        assert asyncio.run(kv.get("parent"))
    """)


def test_a_watch_does_not_block_other_greenlets(dynamo: Ring) -> None:
    program = """
        import gevent
        from dynamo_kv import Client
        kv = Client("gevent", timeout=30, attempt_timeout=10)
        watch = kv.watch("sale")
        assert not next(watch)
        change = gevent.spawn(next, watch)
        gevent.joinall([gevent.spawn(kv.put, str(number), "x") for number in range(200)], raise_error=True)
        kv.put("sale", "on")
        assert change.get().text == "on"
    """
    run(program, "from gevent import monkey; monkey.patch_all()\n")


@pytest.mark.dynamo(nodes=3)
def test_streams_do_not_exhaust_the_thread_pool_of_gevent(dynamo: Ring) -> None:
    program = """
        import gevent, os
        from dynamo_kv import Client
        from tests.helpers import wait_for_streams
        pool = gevent.get_hub().threadpool
        size = pool.maxsize
        clients = [Client("gevent", timeout=30, attempt_timeout=10) for _ in range(5)]
        for kv in clients:
            wait_for_streams(kv, 3)
        assert pool.maxsize >= size + 15
        gevent.joinall([gevent.spawn(kv.put, str(number), "x") for number in range(100)], raise_error=True)
        assert len(kv.get_many(map(str, range(100)))) == 100
        if os.fork() == 0:
            wait_for_streams(kv, 3)
            os._exit(0 if kv.get("0") else 1)
        assert os.wait()[1] == 0
        wait_for_streams(kv, 3)
    """
    run(program, "from gevent import monkey; monkey.patch_all()\n")


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_the_interpreter_exits_quietly_with_open_streams(dynamo: Ring, kind: str) -> None:
    program = f"""
        import asyncio, atexit, inspect
        # This handler runs after the client's.
        atexit.register(lambda: call(kv.put("late", "x")))
        from dynamo_kv import {kind}
        from tests.helpers import streams_of, wait_until
        kv, loop = {kind}("exit", timeout=30, attempt_timeout=10), asyncio.new_event_loop()

        def call(result):
            return loop.run_until_complete(result) if inspect.isawaitable(result) else result

        wait_until(lambda: call(kv.put("a", "x")) and any(stream.is_ready() for stream in streams_of(kv)))
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    result = subprocess.run(command, check=False, timeout=120, cwd=ROOT, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")


POOL = """
import asyncio, multiprocessing, sys
from dynamo_kv import AsyncClient, Client
kv = Client("pool", timeout=30, attempt_timeout=10)

def read(key):
    return kv.get(key).text

if __name__ == "__main__":
    kv.put("a", "x")
    if sys.argv[1] != "fork":
        asyncio.run(AsyncClient("pool", timeout=30, attempt_timeout=10).ping())
    with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool:
        assert pool.map(read, ["a"] * 4) == ["x"] * 4
"""


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_multiprocessing_pool(dynamo: Ring, tmp_path: Path, method: str) -> None:
    (tmp_path / "pool.py").write_text(POOL)
    subprocess.run([sys.executable, tmp_path / "pool.py", method], check=True, timeout=120)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_pickling_a_client_fails_with_advice(kind: type[Client | AsyncClient]) -> None:
    with pytest.raises(TypeError, match="create one in each process"):
        pickle.dumps(kind(endpoint="127.0.0.1:1"))


def test_the_django_cache_survives_a_fork(dynamo: Ring) -> None:
    run("""
        from django.conf import settings
        from django.core.cache import cache
        options = {"bucket": "fork-cache", **LONG_TIMEOUTS}
        settings.configure(CACHES={"default": {"BACKEND": "dynamo_kv.django_cache.Cache", "OPTIONS": options}})
        cache.set("hits", 0)
        for _ in range(3):
            in_child(lambda: cache.incr("hits"))
        assert cache.get("hits") == 3
    """)


APP = """
from dynamo_kv import AsyncClient, Client
kv = Client("gunicorn", timeout=30, attempt_timeout=10)
async_kv = AsyncClient("gunicorn", timeout=30, attempt_timeout=10)
kv.put("greeting", "hello")

def app(environ, start_response):
    start_response("200 OK", [])
    return [kv.get("greeting").value]

async def asgi_app(scope, receive, send):
    if scope["type"] == "http":
        body = (await async_kv.get("greeting")).value
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"5")]})
        await send({"type": "http.response.body", "body": body})
"""


@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent", "asgi"])
def test_gunicorn_with_preload(dynamo: Ring, tmp_path: Path, worker: str) -> None:
    (tmp_path / "shop.py").write_text(APP)
    app = "shop:asgi_app" if worker == "asgi" else "shop:app"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ["--preload", "--workers=2", f"--worker-class={worker}", f"--bind=fd://{listener.fileno()}"]
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "--graceful-timeout=1", app],
            cwd=tmp_path,
            env=os.environ | {"HOME": str(tmp_path)},
            pass_fds=[listener.fileno()],
        )
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with ThreadPoolExecutor(6) as pool:
            assert set(pool.map(lambda _: direct.open(url, timeout=30).read(), range(30))) == {b"hello"}
    finally:
        server.terminate()
        server.wait()


@pytest.mark.parametrize("ending", ["", "kv.close()"])
def test_no_grpc_call_is_left_for_the_interpreter_to_finalize(dynamo: Ring, ending: str) -> None:
    program = f"""
        import atexit, gc, grpc, threading
        @atexit.register
        def report():
            for thread in threading.enumerate():
                if thread.name.startswith("dynamo-kv"):
                    thread.join()
            print(sum(issubclass(type(other), grpc.RpcError) for other in gc.get_objects()))
        from dynamo_kv import Client
        from tests.helpers import streams_of, wait_until
        gc.disable()
        kv = Client("exit", timeout=60, attempt_timeout=30)
        wait_until(lambda: kv.put("a", "x") and any(stream.is_ready() for stream in streams_of(kv)))
        {ending}
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    assert subprocess.check_output(command, cwd=ROOT, text=True, timeout=120) == "0\n"
