"""A TCP proxy that gives a real node additional addresses."""

import contextlib
import socket
import threading
from collections.abc import Iterator


class Forward:
    """Forwards connections to a node, and counts them."""

    def __init__(self, host: str, port: int, to: str) -> None:
        self.connections = 0
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, port), family=family)
        self.port = self._listener.getsockname()[1]
        address, _, node_port = to.rpartition(":")
        self._to = (address, int(node_port))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.connections += 1
                node = socket.create_connection(self._to)
                for pair in [(client, node), (node, client)]:
                    threading.Thread(target=copy, args=pair, daemon=True).start()

    def close(self) -> None:
        self._listener.close()


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def forward(host: str, to: str, port: int = 0) -> Iterator[Forward]:
    forward = Forward(host, port, to)
    try:
        yield forward
    finally:
        forward.close()
