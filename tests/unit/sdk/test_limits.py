from statehouse_server.core import limits as server_limits

from statehouse import limits


def test_client_limits_match_the_server():
    for name, value in vars(limits).items():
        if name.isupper() and name not in ("INTEGER_DIGITS_MAX", "DUMP_RECORD_CHARS_MAX"):
            assert getattr(server_limits, name) == value, name
