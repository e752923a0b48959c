from statehouse.console.pages.board import lines

from tests.unit.console.pages.test_key import versions


def test_changing_numbers_are_plotted():
    plotted = lines(
        versions({"spent": 0, "of": 9, "ok": True}, {"spent": 10, "of": 9, "ok": False})
    )
    assert plotted == [("spent", 10, "0.0,22.0 100.0,2.0")]


def test_scalar_value_is_plotted():
    assert lines(versions(3, 1, 2)) == [("", 2, "0.0,2.0 50.0,22.0 100.0,12.0")]


def test_a_number_too_large_to_draw_is_left_out():
    assert lines(versions(1.5, 10**400, 2.5)) == [("", 2.5, "0.0,22.0 100.0,2.0")]


def test_constant_and_non_numeric_values_are_not_plotted():
    assert lines(versions(1, 1)) == lines(versions("a", "b")) == lines([]) == []
