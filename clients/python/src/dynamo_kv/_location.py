"""Selects between a member's name and its IP address. clients/conformance/routing.md specifies the rules."""


class Location:
    """The IP address of one member, and whether the next connection uses it."""

    def __init__(self, ip: str) -> None:
        self.ip = ip
        """The last IP address that a ring has reported, or an empty string."""
        self._skipped_ip = ip
        """Connections use the name while ``ip`` has this value."""

    def next_ip(self) -> str:
        """Returns the IP address for the next connection, or an empty string for the name."""
        return "" if self.ip == self._skipped_ip else self.ip

    def on_failure(self, ip: str) -> None:
        """Records a failed handshake at an IP address, or at the name if ``ip`` is empty."""
        self._skipped_ip = ip

    def update(self, ip: str) -> bool:
        """Stores the IP address from a ring. Returns true if the address has changed."""
        if ip in ("", self.ip):
            return False
        self.ip = ip
        return True
