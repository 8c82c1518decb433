"""The conversion of gRPC's errors."""

from unittest.mock import Mock

import grpc

from dynamo_kv._failures import Failure


def test_a_tls_alert_names_the_client_certificate() -> None:
    def message(details: str) -> str:
        error = Mock(code=lambda: grpc.StatusCode.UNAVAILABLE, details=lambda: details, trailing_metadata=tuple)
        return Failure.from_rpc(error).message

    assert "client certificate" in message("Stream removed (Unwrap failed (TSI_DATA_CORRUPTED))")
    assert message("Connection refused") == "Connection refused"
