import pytest
from statehouse_cluster.addresses import parse
from statehouse_cluster.network.resolver import lookup


def test_lookup_of_numeric_address_and_invalid_host_name():
    assert lookup(parse("127.0.0.1:5"))[0].sockaddr == ("127.0.0.1", 5)
    with pytest.raises(OSError, match="not a valid host name"):
        lookup(parse("x" * 99 + ":1"))
