"""The progress that `statehouse-import` and `statehouse-export` show."""

from itertools import count

from statehouse.integrations.importers import progress


def test_a_log_gets_the_rate_and_the_time_left_once_a_minute(monkeypatch, capsys):
    monkeypatch.setattr(progress, "monotonic", count(step=0.5).__next__)
    with progress.with_progress(range(300), label="Copying threads") as items:
        assert list(items) == list(range(300))
    assert capsys.readouterr().err.splitlines() == [
        "Copying threads: 120 of 300, 2.0 per second, 0:01:30 left",
        "Copying threads: 240 of 300, 2.0 per second, 0:00:30 left",
    ]
