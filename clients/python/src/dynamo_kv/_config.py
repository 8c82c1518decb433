"""The client's settings, from arguments, then the environment, then the directory mounted into pods."""

import ipaddress
import os
import ssl
from dataclasses import dataclass
from pathlib import Path

from ._errors import Invalid

POD_DIRECTORY = Path("/var/run/dynamo")
SWITCH_VALUES = {"on": True, "true": True, "1": True, "off": False, "false": False, "0": False}


@dataclass(frozen=True)
class Secrets:
    """The TLS files of a credentials directory."""

    ca: bytes
    certificate: bytes | None
    key: bytes | None


class Credentials:
    """A credentials directory, whose files can be rotated at any time."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._checked_pair = ("", "")

    def secrets(self) -> Secrets:
        """Reads the current TLS files."""
        certificate, key = self._read("tls.crt"), self._read("tls.key")
        if bool(certificate) != bool(key):
            raise Invalid(f"{self.directory} must have both tls.crt and tls.key, or neither")
        if not (ca := self._read("ca.crt")):
            raise Invalid(f"{self.directory / 'ca.crt'} is missing; it must contain the cluster's CA certificate")
        if key and (certificate, key) != self._checked_pair:
            self._check_key_pair()
            self._checked_pair = certificate, key
        return Secrets(ca.encode(), certificate.encode() or None, key.encode() or None)

    def _check_key_pair(self) -> None:
        """Rejects a half-rotated key pair, with which gRPC would fail every handshake."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            context.load_cert_chain(self.directory / "tls.crt", self.directory / "tls.key", password="")
        except OSError as error:
            # Other errors are inconclusive: for example, OpenSSL cannot read UTF-16.
            if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise Invalid(f"{self.directory / 'tls.key'} does not match tls.crt") from error

    def token(self) -> str:
        """Reads the bearer token, which Kubernetes rotates about hourly. Empty if there is none."""
        token = self._read("token").strip()
        if not token.isascii() or not token.isprintable() or " " in token:
            # gRPC's own error would reveal the token.
            raise Invalid(f"{self.directory / 'token'} is invalid: a token must be printable ASCII without spaces")
        return token

    def authorization(self) -> tuple[tuple[str, str], ...]:
        """Returns the authorization header with the current token, if there is one."""
        token = self.token()
        return (("authorization", f"Bearer {token}"),) if token else ()

    def endpoint(self) -> str:
        """Reads the endpoint list. Empty if there is none."""
        return ",".join(self._read("endpoint").split())

    def _read(self, name: str) -> str:
        """Reads a UTF-8 file, or a UTF-16 file with a byte order mark. Empty if the file is missing."""
        try:
            content = (self.directory / name).read_bytes()
            is_utf16 = content.startswith((b"\xff\xfe", b"\xfe\xff"))
            return content.decode("utf-16" if is_utf16 else "utf-8-sig")
        except FileNotFoundError:
            return ""
        except (OSError, UnicodeError) as error:
            raise Invalid(f"cannot read {self.directory / name}: {error}") from error


@dataclass(frozen=True)
class Endpoint:
    """A host and port. The host can resolve to many nodes."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class RoutingSettings:
    """The settings of ring-aware routing."""

    is_enabled: bool
    zone: str
    has_hedging: bool
    priority: tuple[tuple[str, str], ...] = ()
    """The header that declares background work, or nothing."""


def load_routing(
    routing: bool | None, zone: str | None, hedging: bool | None, background: bool = False
) -> RoutingSettings:
    """Returns the routing settings. An argument that is None is taken from the environment."""
    return RoutingSettings(
        read_switch("DYNAMO_ROUTING") if routing is None else routing,
        os.environ.get("DYNAMO_ZONE", "").strip() if zone is None else zone,
        read_switch("DYNAMO_HEDGING") if hedging is None else hedging,
        (("dynamo-priority", "background"),) if background else (),
    )


def read_switch(variable: str) -> bool:
    """Reads a boolean environment variable that is on by default."""
    text = os.environ.get(variable, "").strip() or "on"
    if text.lower() not in SWITCH_VALUES:
        raise Invalid(f"{variable} is {text!r}; it must be one of {', '.join(SWITCH_VALUES)}")
    return SWITCH_VALUES[text.lower()]


def load_config(
    endpoint: str | None, credentials: str | os.PathLike[str] | None
) -> tuple[tuple[Endpoint, ...], Credentials | None]:
    """Returns the endpoints and the credentials. Without credentials, the client connects in plaintext."""
    path = credentials or os.environ.get("DYNAMO_CREDENTIALS")
    directory = Credentials(Path(path)) if path else Credentials(POD_DIRECTORY) if POD_DIRECTORY.is_dir() else None
    endpoint = endpoint or os.environ.get("DYNAMO_ENDPOINT") or (directory.endpoint() if directory else "")
    parts = [part.strip() for part in endpoint.split(",") if part.strip()]
    if not parts:
        raise Invalid(
            "no endpoint is configured: pass endpoint='HOST:PORT', or set DYNAMO_ENDPOINT. "
            "`dynamo-local --temporary -- COMMAND` starts a local cluster and sets the variable"
        )
    schemes = {part.partition("://")[0].lower() for part in parts if "://" in part}
    if schemes - {"http", "https"} or len(schemes) > 1:
        raise Invalid(f"endpoint {endpoint!r} uses {' and '.join(sorted(schemes))}; use either http or https")
    if schemes == {"https"} and directory is None:
        raise Invalid("https:// needs credentials: a directory with the cluster's ca.crt")
    endpoints = tuple(dict.fromkeys(parse_endpoint(part) for part in parts))
    return endpoints, None if schemes == {"http"} else directory


def parse_endpoint(text: str) -> Endpoint:
    """Parses ``host:port``, with an optional scheme and trailing slash."""
    address = text.rpartition("://")[2].rstrip("/")
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or address.endswith("]"):
        raise Invalid(f"endpoint {text!r} needs a host and a port, as in 127.0.0.1:7700")
    if not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536 or set(host) & set("/ []"):
        raise Invalid(f"endpoint {text!r} is not HOST:PORT")
    if ":" in host:
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            raise Invalid(f"endpoint {text!r} is not HOST:PORT; write an IPv6 address as in [::1]:7700") from None
    return Endpoint(host, int(port))
