import pytest
from statehouse_cluster.addresses import parse
from statehouse_cluster.network.resolver import look_up


def test_look_up_numeric_address_and_invalid_host_name():
    assert look_up(parse("127.0.0.1:5"))[0].sockaddr == ("127.0.0.1", 5)
    with pytest.raises(OSError, match="not a valid host name"):
        look_up(parse("x" * 99 + ":1"))
