"""cluster/README.md shows what the real nodes do, and links to where they do it."""

from tests.simulation.walkthrough import PAGE, current_page


def test_the_transcripts_and_links_are_current():
    advice = "run `python -m tests.simulation.walkthrough`, and check the text around each change"
    assert PAGE.read_text("utf-8") == current_page(), advice
