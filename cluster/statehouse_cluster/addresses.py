"""Parsing and classification of host:port addresses. IPv6 hosts are written in brackets."""

import ipaddress
from typing import NamedTuple

_HOST_CHARACTERS_MAX = 253


class AddressError(ValueError):
    """The text is not a valid address."""


class Address(NamedTuple):
    """A host, without brackets, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    def is_numeric(self) -> bool:
        """Whether the host is an IP address, which needs no DNS lookup."""
        return _ip_address(self.host) is not None

    def is_loopback(self) -> bool:
        """Whether this is a loopback address. The only host name that qualifies is localhost."""
        if self.host == "localhost":
            return True
        ip = _ip_address(self.host)
        return ip is not None and ip.is_loopback

    def is_wildcard(self) -> bool:
        """Whether this is 0.0.0.0 or ::, which can be bound but not connected to."""
        ip = _ip_address(self.host)
        return ip is not None and ip.is_unspecified


def parse(text: str, *, port_zero: bool = False) -> Address:
    """Parse host:port, or raise AddressError. `port_zero` allows port 0."""
    scheme, separator, _ = text.partition("://")
    if separator:
        raise AddressError(f"{text!r}: write host:port, without {scheme}://")
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        if _ip_address(host) is None:
            raise AddressError(f"{text!r} is not a host:port address")
    elif ":" in host:
        raise AddressError(f"{text!r}: write an IPv6 address in brackets, [::1]:50051")
    is_valid_host = host.isascii() and host.isprintable() and not set(host) & set(" /@,=?#")
    if not (colon and host and is_valid_host and len(host) <= _HOST_CHARACTERS_MAX):
        raise AddressError(f"{text!r} is not a host:port address")
    if not (port.isascii() and port.isdecimal() and len(port) <= 5 and int(port) < 65536):
        raise AddressError(f"{text!r}: the port must be a number below 65536")
    if int(port) == 0 and not port_zero:
        raise AddressError(f"{text!r}: port 0 is not allowed here")
    return Address(host, int(port))


def split_name(text: str) -> tuple[str, str]:
    """Split name=host:port without validating either part. Raises AddressError without "="."""
    name, equals, address = text.partition("=")
    if not equals:
        raise AddressError(f"{text.strip()!r} is not name=host:port")
    return name.strip(), address.strip()


def is_local(address: str) -> bool:
    """Whether the address is a loopback address. Its port may be 0."""
    return parse(address, port_zero=True).is_loopback()


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
