"""The search of a node's files for planted texts."""

from pathlib import Path

from tests.helpers.markers import read_files


def test_a_file_that_the_node_deletes_during_the_search_is_left_out(tmp_path, monkeypatch):
    state = tmp_path / "state"
    state.mkdir()
    (state / "000004.log").write_bytes(b"planted")
    temporary = state / "000000.dbtmp"
    temporary.write_bytes(b"temporary")
    read_bytes = Path.read_bytes

    def delete_and_read(path):
        if path == temporary:
            path.unlink()
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", delete_and_read)
    assert read_files(tmp_path) == b"planted"
