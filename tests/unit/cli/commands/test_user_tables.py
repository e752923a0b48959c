"""`threads --assign-users FILE.csv` with tables as spreadsheets and SQL clients save them."""

import pytest
from statehouse.conversations import find_threads
from statehouse.integrations.chat import Chat


@pytest.fixture
def assign(ctl, client, tmp_path):
    def run(text, encoding="utf-8", threads=("t",)):
        for name in threads:
            Chat(name, client).append({"role": "user", "content": "Hello"})
        path = tmp_path / "users.csv"
        path.write_bytes(text.encode(encoding))
        result = ctl("threads", "--assign-users", str(path), "--yes")
        users = {each.thread_id: [user.id for user in each.users] for each in find_threads(client)}
        return result, users

    return run


@pytest.mark.parametrize(
    "text",
    [
        "\ufeffthread_id,user_id\r\nt,ada\r\n",
        "\ufeffthread_id;user_id;note\r\nt;ada;late, angry\r\n",
        "thread_id\tuser_id\nt\tada\n",
        "USER_ID,Thread_Id\rada,t\r",
        'Thread ID , "User ID"\n t , "ada"\n',
        'Tickets by "customer,\n\nthread_id,user_id\nt,ada\n',
        "sep=;\nthread_id;user_id\n\nt;ada\n ; \n\n",
    ],
)
def test_an_ordinary_table_is_read(assign, text):
    result, users = assign(text)
    assert (result.code, users) == (0, {"t": ["ada"]})


@pytest.mark.parametrize(("encoding", "line"), [("utf-16", 1), ("cp1252", 2)])
def test_another_encoding_is_refused_with_its_cure(assign, encoding, line):
    result, users = assign("thread_id,user_id\nt,zoë\n", encoding)
    assert (result.code, users) == (2, {"t": []})
    for words in (f"not UTF-8 text (line {line})", "UTF-16", "Save it as UTF-8"):
        assert words in result.err


def test_a_missing_value_is_nobody(assign):
    cells = ["", "NULL", "null", "\\N", "None", "nan", "NaN", "<NA>", "#N/A"]
    result, users = assign("thread_id,user_id\n" + "".join(f"t,{cell}\n" for cell in cells))
    assert (result.code, users) == (0, {"t": []})


@pytest.mark.parametrize("row", ["t;1042.0", "t;1042,00", "t;1.04E+11", "t;1e+21", "7.0;ada"])
def test_an_id_that_became_a_float_stops_everything(assign, row):
    result, users = assign(f"Tickets\nthread_id;user_id\n7;ben\n\n{row}\n", threads=("t", "7"))
    assert (result.code != 0, users) == (True, {"t": [], "7": []})
    assert "line 5 of" in result.err


def test_ids_that_only_resemble_a_float_or_a_missing_value_are_kept(assign):
    expected = {"1.0": ["Nan"], "a": ["1e42"], "b": ["0042"], "c": ["10.5"]}
    rows = "".join(f"{thread},{user}\n" for thread, (user,) in expected.items())
    result, users = assign(f"thread_id,user_id\n{rows}", threads=expected)
    assert (result.code, users) == (0, expected)
