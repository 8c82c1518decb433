"""Generated code, tracing and installation."""

import inspect
import os
import re
import subprocess
import sys
import tomllib
import venv
import warnings
from pathlib import Path

import pytest
from google.protobuf import descriptor_pb2
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import dynamo_kv
from dynamo_kv import Conflict, Invalid, _kv_pb2
from dynamo_kv._tracing import Span
from dynamo_kv.testing import Ring

from . import generate_async

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
RUN = ROOT / "clients/conformance/run.py"
PROTO = ROOT / "proto/proto"
PROJECT = tomllib.loads((HERE.parent / "pyproject.toml").read_text())["project"]
OLDEST_DEPENDENCIES = [requirement.replace(">=", "==") for requirement in PROJECT["dependencies"]]


def test_both_clients_have_the_same_methods() -> None:
    assert generate_async.TARGET.read_text() == generate_async.to_async(generate_async.SOURCE.read_text()), (
        "run clients/python/generate"
    )


@pytest.mark.parametrize("name", dynamo_kv.__all__)
def test_public_annotations_can_be_evaluated(name: str) -> None:
    # `inspect.signature` evaluates annotations, so it fails on a name that is imported only for type checkers.
    exported = getattr(dynamo_kv, name)
    if inspect.isclass(exported):
        inspect.get_annotations(exported)
        for _, method in inspect.getmembers(exported, inspect.isfunction):
            inspect.signature(method)


def test_generated_code_matches_the_protocol(tmp_path: Path) -> None:
    output = tmp_path / "set"
    command = [sys.executable, "-m", "grpc_tools.protoc", "-I", str(PROTO), "-o", str(output), "dynamo/v1/kv.proto"]
    subprocess.run(command, check=True)
    [current] = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file
    generated = descriptor_pb2.FileDescriptorProto.FromString(_kv_pb2.DESCRIPTOR.serialized_pb)

    def messages(file: descriptor_pb2.FileDescriptorProto) -> str:
        # Type names include the package, and only some protoc versions emit JSON names.
        text = "".join(map(str, [*file.message_type, *file.service]))
        return re.sub(r"\.dynamo(\.v1|_kv)\.", ".", re.sub(r"\n *json_name: .*", "", text))

    assert messages(generated) == messages(current), "run clients/python/generate"


def test_an_application_can_generate_its_own_protocol_code(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "grpc_tools.protoc", "-I", str(PROTO), "--python_out", str(tmp_path)]
    subprocess.run([*command, "dynamo/v1/kv.proto"], check=True)
    program = "import dynamo_kv; from dynamo.v1 import kv_pb2"
    subprocess.run([sys.executable, "-c", program], check=True, env=os.environ | {"PYTHONPATH": str(tmp_path)})


@pytest.mark.usefixtures("long_timeouts")
def test_calls_are_spans(dynamo: Ring) -> None:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    trace.set_tracer_provider(provider)
    kv = dynamo.client("carts")
    kv.get("alice")
    with pytest.raises(Invalid):
        kv.put("x" * 5000, "")
    succeeded, failed = spans.get_finished_spans()
    assert succeeded.name == "get carts"
    assert succeeded.attributes == {
        "db.system.name": "dynamo-kubernetes",
        "db.operation.name": "get",
        "db.collection.name": "carts",
    }
    assert failed.attributes
    assert failed.attributes["error.type"] == "INVALID_ARGUMENT"

    def fail(values: list[bytes]) -> bytes:
        raise KeyError("secret")

    spans.clear()
    written = kv.create("secret", "x")
    with pytest.raises(Conflict):
        kv.create("secret", "y")
    with pytest.raises(KeyError):
        kv.update("secret", fail)
    kv.delete_if(written)
    with pytest.raises(Conflict):
        kv.touch(written, ttl=60)
    with pytest.raises(Conflict):
        kv.touch(kv.get("secret"), ttl=60)
    finished = spans.get_finished_spans()
    assert not any("secret" in span.to_json() for span in finished)
    errors = [(span.name, span.status.description) for span in finished if not span.status.is_ok]
    assert errors == [("create carts", "CONFLICT"), ("update carts", "KeyError")]


def test_spans_do_not_repeat_the_applications_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("default")
        for _ in range(3):
            Span("get", "carts").end(None)
            warnings.warn("from the application", stacklevel=1)
    assert [str(warning.message) for warning in shown].count("from the application") == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "versions"),
    [("git", OLDEST_DEPENDENCIES), ("wheel", ["grpcio", "protobuf"])],
    ids=["git-oldest", "wheel-newest"],
)
def test_installs_without_protoc(dynamo: Ring, tmp_path: Path, source: str, versions: list[str]) -> None:
    environment = tmp_path / "venv"
    venv.create(environment, with_pip=True)
    python = environment / "bin/python"
    if source == "git":
        package = f"dynamo-kv @ git+file://localhost{ROOT}#subdirectory=clients/python"
    else:
        directory = ROOT / "clients/python"
        subprocess.run([python, "-m", "pip", "wheel", "-q", "--no-deps", "-w", tmp_path, directory], check=True)
        [wheel] = tmp_path.glob("*.whl")
        package = str(wheel)
    subprocess.run([python, "-m", "pip", "install", "-q", package, *versions], check=True)
    program = "from dynamo_kv import Client; kv = Client(timeout=60)\n"
    program += "kv.put('a', 'x'); assert kv.get('a').text == 'x'"
    subprocess.run([python, "-c", program], check=True, cwd=tmp_path)
    for option in [[], ["--async"]]:
        subprocess.run([sys.executable, RUN, "--", python, HERE / "program.py", *option], check=True)
