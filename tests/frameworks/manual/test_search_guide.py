"""Runs the search guide with its real model. Needs `sentence-transformers`, and downloads 90 MB."""

from pathlib import Path

import pytest

from tests.helpers import markdown

GUIDE = Path(__file__).parents[3] / "docs" / "sdk" / "search.md"


def test_every_python_example_works(statehouse):
    pytest.importorskip("sentence_transformers", reason="install it to run the guide")
    namespace = {}
    for snippet in markdown.snippets(GUIDE.name, GUIDE.read_text("utf-8")):
        if snippet.language == "python":
            exec(snippet.code, namespace)
    assert statehouse.get_state("ada", "memory/4").embedding.dims == 384
