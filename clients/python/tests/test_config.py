"""Endpoints, credentials and argument checks."""

import asyncio
from pathlib import Path

import pytest

from dynamo_kv import AsyncClient, Client, Invalid
from dynamo_kv._config import Credentials, Endpoint, load_config
from dynamo_kv._nodes import Nodes, resolve


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("DYNAMO_ENDPOINT", raising=False)
    monkeypatch.delenv("DYNAMO_CREDENTIALS", raising=False)
    monkeypatch.setattr("dynamo_kv._config.POD_DIRECTORY", tmp_path / "pod")


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("n1:7700", [("n1", 7700)]),
        (" http://n1:7700/ , n2:7701,", [("n1", 7700), ("n2", 7701)]),
        ("[::1]:7700,[fe80::1%eth0]:7700", [("::1", 7700), ("fe80::1%eth0", 7700)]),
        ("n1:7700,n1:7700", [("n1", 7700)]),
    ],
)
def test_endpoints(text: str, endpoints: list[tuple[str, int]]) -> None:
    assert load_config(text, None) == (tuple(Endpoint(*endpoint) for endpoint in endpoints), None)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no endpoint is configured"),
        (" , ", "no endpoint is configured"),
        ("n1", "needs a host and a port"),
        ("[::1]", "needs a host and a port"),
        (":7700", "needs a host and a port"),
        ("fd00::1", "write an IPv6 address as in"),
        ("[fd00::x]:7700", "write an IPv6 address as in"),
        ("n1:http", "not HOST:PORT"),
        ("n1:0", "not HOST:PORT"),
        ("n1:70000", "not HOST:PORT"),
        ("n 1:7700", "not HOST:PORT"),
        ("ftp://n1:7700", "http or https"),
        ("http://n1:7700,https://n2:7700", "http or https"),
        ("https://n1:7700", "needs credentials"),
    ],
)
def test_invalid_endpoints_are_rejected(text: str, message: str) -> None:
    with pytest.raises(Invalid, match=message):
        load_config(text, None)


def test_a_link_local_address_keeps_its_zone() -> None:
    endpoint = Endpoint("fe80::1%1", 7700)
    nodes = Nodes((endpoint,), None, lambda target, options, _: (target, dict(options)["grpc.default_authority"]))
    nodes.update_addresses([(endpoint, resolve(endpoint))])
    node = nodes.choose({})
    assert node
    assert nodes.stub(node, "", lambda channel: channel) == ("ipv6:[fe80::1%251]:7700", "[fe80::1]:7700")


def test_arguments_override_environment_and_pod_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pod = tmp_path / "pod"
    pod.mkdir()
    (pod / "endpoint").write_text("https://pod:1\n")
    endpoints, credentials = load_config(None, None)
    assert endpoints == (Endpoint("pod", 1),)
    assert credentials
    assert credentials.directory == pod
    monkeypatch.setenv("DYNAMO_ENDPOINT", "variable:1")
    monkeypatch.setenv("DYNAMO_CREDENTIALS", str(tmp_path))
    endpoints, credentials = load_config(None, None)
    assert endpoints == (Endpoint("variable", 1),)
    assert credentials
    assert credentials.directory == tmp_path
    assert load_config("http://argument:1", None) == ((Endpoint("argument", 1),), None)


def test_incomplete_credentials_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match=r"ca\.crt is missing"):
        Client(endpoint="n1:7700", credentials=tmp_path)
    (tmp_path / "tls.crt").write_text("x")
    with pytest.raises(Invalid, match=r"both tls\.crt and tls\.key"):
        Client(endpoint="n1:7700", credentials=tmp_path)


def test_an_invalid_token_is_not_revealed(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\nsecret")
    with pytest.raises(Invalid, match="token is invalid") as raised:
        Credentials(tmp_path).token()
    assert "secret" not in str(raised.value)


def test_each_event_loop_has_its_own_connections() -> None:
    kv = AsyncClient(endpoint="127.0.0.1:1")

    async def nodes() -> Nodes:
        return kv._driver.nodes()

    first, second = asyncio.new_event_loop(), asyncio.new_event_loop()
    first_pool = first.run_until_complete(nodes())
    assert second.run_until_complete(nodes()) is not first_pool
    assert first.run_until_complete(nodes()) is first_pool
    first.close()
    second.close()
    asyncio.run(nodes())
    # The pools of closed loops are dropped.
    assert len(kv._driver._nodes) == 1


def test_errors_escape_unprintable_keys() -> None:
    error = Invalid("no", operation="get", bucket="b", key=b"\xff\n".decode(errors="surrogateescape"))
    assert str(error).encode() == b"get b/\\udcff\\n: no"


def test_invalid_arguments_are_rejected() -> None:
    kv = Client(endpoint="127.0.0.1:1")
    with pytest.raises(TypeError, match=r"not dict; .* json\.dumps"):
        kv.put("a", {"x": 1})  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be str or bytes, not int"):
        kv.get(7)  # type: ignore[arg-type]
    with pytest.raises(Invalid, match="ttl is 0 s"):
        kv.put("a", "x", ttl=0)
    with pytest.raises(Invalid, match="unknown policy 'last'"):
        kv.ensure_bucket("last")  # type: ignore[arg-type]
