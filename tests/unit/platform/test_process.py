import resource

from statehouse_platform import process


def test_descriptor_limit_falls_back_when_macos_rejects_it(monkeypatch):
    limits = [256]

    def set_limit(_kind, pair):
        if pair[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(pair[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (limits[-1], resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    process.raise_descriptor_limit(65_536)
    assert limits == [256, 10_240]
