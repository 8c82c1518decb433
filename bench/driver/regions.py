"""The files that link clusters of `Members` as regions."""

import json
import shutil
from pathlib import Path

from .members import Members
from .process import output_of

NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc")
IDENTITY = "dynamo://bench/bench"
# Only the link uses TLS, so that the clients are the same as for the other work.
POLICY = {
    "step": "accept",
    "audience": "bench",
    "namespace": "bench",
    "grants": [{"everyone": True, "read": ["*"], "write": ["*"], "admin": ["*"]}],
}


def create_security_dir(directory: Path) -> Path:
    """Creates the security directory that a region's nodes need, below `directory`."""
    security, ca_key = directory / "security", str(directory / "ca.key")
    security.mkdir()
    request, ca = ("openssl", "req", "-x509", *NEW_KEY), str(security / "ca.crt")
    output_of(*request, "-subj", "/CN=ca", "-keyout", ca_key, "-out", ca)
    output_of(
        *(*request, "-subj", "/CN=nodes", "-CA", ca, "-CAkey", ca_key),
        *("-keyout", str(security / "tls.key"), "-out", str(security / "tls.crt")),
        *("-addext", "basicConstraints=critical,CA:FALSE", "-addext", f"subjectAltName=DNS:localhost,URI:{IDENTITY}"),
    )
    (security / "full-access").write_text(IDENTITY)
    (security / "security.json").write_text(json.dumps(POLICY))
    return security


def link(regions: dict[str, Members], credentials: Path) -> None:
    """Makes the clusters the only regions of a database. Each is reached through its first member."""
    addresses = [f"--region={name}={members.all[0].addresses['region']}" for name, members in regions.items()]
    output_of("dynamoctl", "region", "credentials", str(credentials), *addresses)
    for name, members in regions.items():
        assert members.security_dir
        shutil.copytree(credentials / name, members.security_dir, dirs_exist_ok=True)
