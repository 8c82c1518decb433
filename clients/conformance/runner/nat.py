"""A simulated NAT gateway."""

import contextlib
import socket
import struct
import threading


class Nat:
    """TCP relays to the nodes that, like a NAT gateway, can forget their connections without notifying either side."""

    def __init__(self, targets: list[tuple[str, int]]) -> None:
        self._listeners = {socket.create_server(("127.0.0.1", 0)): target for target in targets}
        self.addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in self._listeners]
        self._sockets = list(self._listeners)
        self._generation = 0
        self._sends_resets = False
        for listener in self._listeners:
            threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def forget(self, reaction: str) -> None:
        """Forgets the open connections. A client's next packet is dropped (`drop`), or causes a reset (`reset`)."""
        self._sends_resets = {"drop": False, "reset": True}[reaction]
        self._generation += 1

    def close(self) -> None:
        for sock in self._sockets:
            # Unlike `close`, this wakes the thread that is blocked on the socket.
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                node = socket.create_connection(self._listeners[listener])
                self._sockets += [client, node]
                for source, sink in (client, node), (node, client):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    arguments = (source, sink, source is client, self._generation)
                    threading.Thread(target=self._copy, args=arguments, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, is_from_client: bool, generation: int) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if generation == self._generation:
                    sink.sendall(data)
                elif is_from_client and self._sends_resets:
                    source.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    source.close()
            if generation == self._generation:
                sink.shutdown(socket.SHUT_WR)
