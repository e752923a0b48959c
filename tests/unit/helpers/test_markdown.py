"""The snippet runner executes what a reader would run and reports failures."""

import os
from textwrap import dedent

import pytest

from tests.helpers import markdown


def page(text: str) -> list[markdown.Snippet]:
    return markdown.snippets("page.md", dedent(text))


def run(text, tmp_path):
    return markdown.run(page(text), directory=tmp_path, environment=os.environ, replacements={})


def test_not_run_marker_applies_only_to_the_next_block():
    blocks = page(
        """\
        <!-- not run: needs three machines -->

        ```bash
        false
        ```

        ```bash
        true
        ```
        <!-- not run: of the text below -->
        Some text.
        ```bash
        true
        ```
        """
    )
    assert [block.not_run for block in blocks] == ["needs three machines", "", ""]


def test_unclosed_fence_is_an_error():
    with pytest.raises(ValueError, match=r"page\.md:1: the fence is never closed"):
        page("```python\nx = 1\n")


def test_python_blocks_share_a_namespace_and_other_languages_are_skipped(tmp_path):
    text = "```python\nx = 1\n```\n```toml\nx\n```\n```python\nassert x == 1\n```\n"
    assert run(text, tmp_path) == 2


def test_python_exception_is_reported_with_its_location(tmp_path):
    with pytest.raises(markdown.PageFailure, match=r"page.md:2: ZeroDivisionError"):
        run("```python\n1 / 0\n```\n", tmp_path)


def test_shell_failure_on_any_line_is_reported_with_its_output(tmp_path):
    with pytest.raises(markdown.PageFailure, match=r"(?s)page.md:2: exit code 1.*was here"):
        run("```bash\necho was here\nfalse\ntrue\n```\n", tmp_path)


def test_not_run_blocks_are_skipped(tmp_path):
    assert run("<!-- not run: breaks -->\n```bash\nfalse\n```\n", tmp_path) == 0


def test_console_block_output_must_match(tmp_path):
    valid = "```console\n$ echo a 1234 b\na ... b\n$ true\n$ echo unseen\n```\n"
    assert run(valid, tmp_path) == 1
    with pytest.raises(markdown.PageFailure, match=r"(?s)prints:\na\n.*not:\nb"):
        run("```console\n$ echo a\nb\n```\n", tmp_path)


def test_named_block_is_saved_instead_of_run(tmp_path):
    text = """\
        Save it:
        <!-- file: greet.py -->

        ```python
        raise SystemExit("hello")
        ```
        ```console
        $ python3 greet.py || echo "exit code $?"
        hello
        exit code 1
        ```
        """
    assert run(dedent(text), tmp_path) == 1
    assert [block.file for block in page(text)] == ["greet.py", ""]
