from contextlib import closing

from statehouse_server.storage.files import loader
from statehouse_server.storage.state_store import StateStore


def test_a_new_store_that_was_never_closed_is_readable_without_its_log(tmp_path):
    (tmp_path / "scratch").mkdir()
    with closing(StateStore(tmp_path / "state", now_us=lambda: 0)):
        state, _ = loader.examine(tmp_path / "state", tmp_path / "scratch", with_wal=False)
    assert state.index == 0
