from statehouse.console.pages.similar_decisions import columns, rows
from statehouse.console.queries import Input

from statehouse import Operation, Read, ReplayEvent, StateResult


def read_input(key, value, version, before=None):
    previous = StateResult(before, version - 1, 1, before is not None, key)
    operation = Operation(key, value, version, before=previous)
    return Input(Read("default", "a", key, version, version), ReplayEvent("t", 1, []), operation)


def decision(number, *inputs):
    outcome = Operation(f"decision/{number}", number, 1)
    return ReplayEvent(f"t{number}", number, [outcome]), outcome, list(inputs)


def test_only_rare_changes_are_highlighted():
    table = rows(
        [
            decision(
                number,
                read_input(f"request/{number}", {"amount": number}, 1),
                read_input("policy", {"limit": 1000 if number > 4 else 100}, 1 + (number > 4)),
                read_input("tally", {"decided": number}, number),
            )
            for number in range(1, 8)
        ]
    )
    assert columns(table) == ["request/", "policy", "tally"]
    highlighted = [
        (row.outcome.key, name)
        for row in table
        for name, cell in row.cells.items()
        if cell.is_highlighted
    ]
    assert highlighted == [("decision/5", "policy")]
    (change,) = table[4].cells["policy"].changes
    assert (change.path, change.before, change.after) == ("limit", 100, 1000)
    assert table[5].cells["policy"].changes == ()
    assert table[1].cells["request/"].changes is None


def test_keys_with_one_prefix_share_a_column():
    first = read_input("offer/a", 1, 1), read_input("offer/b", 2, 1), read_input("plan", 3, 1)
    table = rows([decision(1, *first), decision(2)])
    assert table[0].cells["offer/"].more == 1
    assert table[1].cells == {}
    assert columns(table) == ["offer/", "plan"]


def test_trimmed_input_is_not_a_change():
    trimmed = Input(Read("default", "a", "policy", 1, 1), None, None)
    table = rows([decision(1, trimmed), decision(2, read_input("policy", {"limit": 1}, 2))])
    assert table[1].cells["policy"].changes is None
    assert not table[0].cells["policy"].input.is_retained
