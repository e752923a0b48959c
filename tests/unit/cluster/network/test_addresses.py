import pytest
from statehouse_cluster.network.addresses import AddressError, is_numeric, look_up, parse


@pytest.mark.parametrize(
    ("text", "address", "numeric"),
    [
        ("127.0.0.1:50051", ("127.0.0.1", 50051), True),
        ("[::1]:1", ("::1", 1), True),
        ("n1.cluster.local:65535", ("n1.cluster.local", 65535), False),
        ("[n1]:7", ("n1", 7), False),
    ],
)
def test_parse_valid_address(text, address, numeric):
    assert parse(text) == address
    assert is_numeric(parse(text)) == numeric


@pytest.mark.parametrize(
    "text",
    [
        "",
        "host",
        "host:",
        ":1",
        "host:x",
        "host:-1",
        "host:0",
        "host:65536",
        "::1:5",
        "h:1 ",
        "h:²",
    ],
)
def test_invalid_address_is_rejected(text):
    with pytest.raises(AddressError):
        parse(text)


def test_look_up_numeric_address_and_invalid_host_name():
    assert look_up(parse("127.0.0.1:5"))[0].sockaddr == ("127.0.0.1", 5)
    with pytest.raises(OSError, match="not a valid host name"):
        look_up(parse("x" * 99 + ":1"))
