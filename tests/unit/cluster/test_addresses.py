import pytest
from statehouse_cluster.addresses import Address, AddressError, parse


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:50051", "127.0.0.1", 50051),
        ("localhost:1", "localhost", 1),
        ("[::1]:65535", "::1", 65535),
        ("node-1.example:7", "node-1.example", 7),
    ],
)
def test_address_round_trip(text, host, port):
    assert parse(text) == Address(host, port)
    assert str(parse(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "host",
        ":50051",
        "host:",
        "host:port",
        "host:65536",
        "host:-1",
        "host:1.0",
        "host:\u0661",
        "::1:50051",
        "[host]:1",
        "a b:1",
        "a,b:1",
        "user@host:1",
        "hö:1",
        "\n:1",
        "h" * 254 + ":1",
        "host:0",
        "h:1 ",
        "h:²",
    ],
)
def test_invalid_address_is_rejected(text):
    with pytest.raises(AddressError, match=r"port|host|brackets"):
        parse(text)


def test_port_zero_is_accepted_only_for_listening():
    assert parse("127.0.0.1:0", port_zero=True).port == 0


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.9.1", "localhost", "::1"])
def test_loopback_addresses(host):
    assert Address(host, 1).is_loopback()


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "::", "example.org", "localhost.evil"])
def test_non_loopback_addresses(host):
    assert not Address(host, 1).is_loopback()


def test_only_ip_addresses_are_numeric():
    assert Address("127.0.0.1", 1).is_numeric()
    assert Address("::1", 1).is_numeric()
    assert not Address("n1.cluster.local", 1).is_numeric()


def test_wildcard_addresses():
    assert Address("0.0.0.0", 1).is_wildcard()
    assert Address("::", 1).is_wildcard()
    assert not Address("127.0.0.1", 1).is_wildcard()


def test_a_url_is_not_mistaken_for_an_ipv6_address():
    with pytest.raises(AddressError, match="write host:port, without http://"):
        parse("http://127.0.0.1:51054")
