"""Progress records, and the dictionary views through which pysyncobj updates them."""

from statehouse_cluster.raft.progress import FieldView, Progress, ProgressTable
from statehouse_cluster.raft.transport import NamedNode


def test_view_reads_and_writes_the_record():
    table = ProgressTable()
    next_index = FieldView(table, "next_index")
    next_index[NamedNode("n2")] = 7
    assert table == {"n2": Progress(next_index=7)}
    assert [type(name) for name in table] == [str]
    table["n2"].next_index = 9
    assert next_index[NamedNode("n2")] == 9


def test_pop_and_clear_reset_only_their_own_field():
    table = ProgressTable(n2=Progress(next_index=7, match_index=5, responded_at=1.0))
    FieldView(table, "next_index").pop("n2", None)
    assert not table["n2"].is_tracked
    FieldView(table, "responded_at").clear()
    assert table == {"n2": Progress(match_index=5)}


def test_records_of_departed_peers_do_not_accumulate():
    table = ProgressTable()
    table["non-member"].feature_level = 3
    table.reset("non-member", "feature_level")
    table.reset("unknown", "feature_level")
    assert table.peek("unknown") == Progress()
    assert table == {}
