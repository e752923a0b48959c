"""Marking a wording or a change in a value's text."""

from statehouse.console.highlighting import highlighted, word_diff
from statehouse.conversations._text.wording import Wording
from statehouse.models import ABSENT


def test_a_long_text_is_cut_around_its_first_occurrence():
    html = highlighted({"text": "before " * 99 + "<365 days>" + " after" * 99}, Wording("365"), 40)
    assert html == "…before before &lt;<mark>365</mark> days&gt; after after aft…"


def test_a_diff_marks_whole_words_and_escapes_them():
    assert word_diff("<b> 100 euros", "<b> 1000 euros", 99) == (
        "&lt;b&gt; <del>100</del><ins>1000</ins> euros"
    )
    assert word_diff({"text": "<gone>"}, ABSENT, 99) == "<del>&lt;gone&gt;</del>"


def test_a_change_at_the_end_of_a_long_value_is_shown():
    lead = "word " * 9000
    assert word_diff(f"{lead}old.", f"{lead}new.", 40).endswith(
        "word <del>old</del><ins>new</ins>."
    )
