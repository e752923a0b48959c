"""A background job that fails is logged and restarted."""

import asyncio

from statehouse_server.supervisor import supervise


def test_a_failed_job_is_logged_and_restarted(caplog):
    errors = [KeyError("a bug")]
    runs = []

    async def job():
        runs.append(len(runs))
        if errors:
            raise errors.pop()

    asyncio.run(supervise("revocations", job))
    assert runs == [0, 1]
    assert "Background job failed" in caplog.text
