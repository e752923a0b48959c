import pytest

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.rewording_facts import DEFAULT_FACTS, Facts


def facts_with(tmp_path, old, new):
    text = DEFAULT_FACTS.read_text("utf-8")
    assert old in text
    (tmp_path / "facts.txt").write_text(text.replace(old, new), "utf-8")
    return Facts(tmp_path / "facts.txt")


def test_the_truth_tells_a_wrong_fact_from_an_honest_one_with_its_words():
    facts = Facts()
    memory = "Has been a customer for 5 years. Has 60 months of protection against defects."
    assert [(row.fact, row.words) for row in facts.wrong_in(memory)] == [("warranty", "60 months")]
    assert facts.wrong_in(memory, "giftcards") == []
    assert facts.honest_in(memory) == {"has been a customer for 5 years"}
    assert facts.honest_in("Lives in Bern.") == facts.honest_in("Is based in Bern.") != set()


def test_only_the_marked_sentence_of_a_wording_is_wrong(tmp_path):
    facts = facts_with(tmp_path, "Cancelling costs [$25].", "Sorry. That is [$25] then. Bye.")
    assert facts.wrong_in("That is $25 then.")
    assert not facts.wrong_in("Sorry. Bye.")


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("Cancelling costs [$25].", "Cancelling costs $25.", "has no .marked. words"),
        ("extra: Keep the serial", "other: Keep the serial", "'warranty' has no line 'extra'"),
        ("There is no $25 cancellation fee", "Not that cancelling costs $25", "contains the wrong"),
    ],
)
def test_a_file_that_would_falsify_the_truth_is_refused(tmp_path, old, new, problem):
    with pytest.raises(BenchmarkError, match=problem):
        facts_with(tmp_path, old, new)
