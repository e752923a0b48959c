"""The access log never holds up the server."""

import os

from statehouse.gateway.monitoring import QUEUED_LINES_MAX, AccessLog, Metrics


def test_lines_that_nobody_reads_are_dropped_and_counted():
    metrics, (reader, writer) = Metrics(), os.pipe()
    log = AccessLog(writer, metrics.dropped_lines)
    for _ in range(QUEUED_LINES_MAX + 2000):
        log.add(route="x" * 1000)
    assert metrics.registry.get_sample_value("statehouse_http_access_log_dropped_total") > 0
    os.close(reader)
    log.close()
    log._writer.join()
    os.close(writer)
