"""The figures of the README and of the search guide follow from the saved benchmark results."""

import pytest

from scripts.bench import headlines, tables
from scripts.bench.results import BUSY, MACHINE_STATE, RELEASE, Report, Row


def report(*rows, release="0.1.0", state="idle"):
    return Report(list(rows), {RELEASE: release, MACHINE_STATE: state}, 3, quick=False)


def against_etcd(ours, peer="etcd 3.4", **conditions):
    commits = Row("64 clients: commits", "/s", {"Statehouse": ours, peer: [100] * len(ours)})
    crash = Row.single("Failover after the leader crashes", "s", 0.543)
    return {"fleet": report(commits, **conditions), "failover": report(crash)}


@pytest.mark.parametrize(
    ("ours", "figure"),
    [
        ([77, 110, 126], "0.77~1.3"),
        ([77, 79, 81], "0.79"),
        ([70, *[79] * 18, 104], "0.79 (0.7~1)"),
    ],
)
def test_rounds_that_disagree_have_their_range_and_a_median_only_if_they_are_many(ours, figure):
    text = headlines.readme(against_etcd(ours)).replace(tables.RANGE_DASH, "~")
    assert f"commits at {figure} times etcd's rate" in text
    assert "replaced in 0.54 seconds" in text


def test_the_readme_names_every_release_and_a_busy_machine():
    text = headlines.readme(against_etcd([79], release="0.2.0", state=BUSY))
    assert "ran 0.1.0 and 0.2.0," in text
    assert "from a busy machine" in text


def test_a_figure_whose_section_or_peer_is_missing_is_not_hidden():
    text = headlines.readme(against_etcd([79], peer="PostgreSQL"))
    assert "`fleet failover`: not measured." in text
    assert "`turn`: not measured." in text


def test_a_search_without_the_pool_is_compared_with_the_same_search_in_it():
    times_ms = {
        "chunks: a semantic search": (10, 110),
        "memories: a semantic search": (2, 8),
        "items: a rare filter": (1, 40),
        "notes: a keyword search": (1, 95),
    }
    rows = [
        Row(name + state, "ms", {"Statehouse": [ms], "PostgreSQL": [2]})
        for name, pair in times_ms.items()
        for state, ms in zip(("", ", no pool"), pair, strict=True)
    ]
    text = " ".join(headlines.beyond_the_pool({"first_search": report(*rows)}).split())
    assert "| Semantic | 4 to 11 times | 4 to 55 times |" in text
    assert "| 40 times | 20 times |" in text
