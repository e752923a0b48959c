from statehouse.console.pages.similar_decisions import columns, rows
from statehouse.console.queries import Input

from statehouse import Operation, Read, ReplayEvent, StateResult


def had_read(key, value, version, before=None):
    was = StateResult(before, version - 1, 1, before is not None, key)
    operation = Operation(key, value, version, before=was)
    return Input(Read("default", "a", key, version, version), ReplayEvent("t", 1, []), operation)


def decision(number, *inputs):
    outcome = Operation(f"decision/{number}", number, 1)
    return ReplayEvent(f"t{number}", number, [outcome]), outcome, list(inputs)


def test_the_rare_change_is_marked_and_the_steady_one_is_not():
    table = rows(
        [
            decision(
                number,
                had_read(f"request/{number}", {"amount": number}, 1),
                had_read("policy", {"limit": 1000 if number > 4 else 100}, 1 + (number > 4)),
                had_read("tally", {"decided": number}, number),
            )
            for number in range(1, 8)
        ]
    )
    assert columns(table) == ["request/", "policy", "tally"]
    marked = [
        (row.outcome.key, name)
        for row in table
        for name, cell in row.cells.items()
        if cell.is_marked
    ]
    assert marked == [("decision/5", "policy")]
    (change,) = table[4].cells["policy"].changes
    assert (change.path, change.before, change.after) == ("limit", 100, 1000)
    assert table[5].cells["policy"].changes == ()
    assert table[1].cells["request/"].changes is None


def test_several_keys_of_a_folder_share_a_column():
    first = had_read("offer/a", 1, 1), had_read("offer/b", 2, 1), had_read("plan", 3, 1)
    table = rows([decision(1, *first), decision(2)])
    assert table[0].cells["offer/"].more == 1
    assert table[1].cells == {}
    assert columns(table) == ["offer/", "plan"]


def test_what_is_no_longer_kept_is_no_change():
    gone = Input(Read("default", "a", "policy", 1, 1), None, None)
    table = rows([decision(1, gone), decision(2, had_read("policy", {"limit": 1}, 2))])
    assert table[1].cells["policy"].changes is None
    assert not table[0].cells["policy"].input.is_kept
