"""Records to which nodes the clients of this process send their short reads."""

from dataclasses import dataclass, field

from statehouse._client.transport.channel import ChannelPool


@dataclass
class ReadAttempts:
    """The address of each attempt, in order."""

    sent: list[str] = field(default_factory=list)
    served: list[str] = field(default_factory=list)


def record_read_attempts(monkeypatch) -> ReadAttempts:
    attempts, call = ReadAttempts(), ChannelPool.call

    async def recording_call(pool, address, spec, *arguments):
        if spec.exchange_field in (None, "commit"):
            return await call(pool, address, spec, *arguments)
        attempts.sent.append(address)
        response = await call(pool, address, spec, *arguments)
        attempts.served.append(address)
        return response

    monkeypatch.setattr(ChannelPool, "call", recording_call)
    return attempts
