"""The limits page is generated from the code, where each limit documents its unit."""

import pytest

from scripts.tools import generate_docs


def test_limits_page_is_up_to_date():
    page = (generate_docs.ROOT / "docs" / "limits.md").read_text("utf-8")
    assert page == generate_docs.limits_page(generate_docs.LIMITS.read_text("utf-8")), (
        "run scripts/tools/generate_docs.py and commit docs/limits.md"
    )


def test_each_limit_becomes_a_table_row():
    source = 'NAME_BYTES_MAX: Final = 2 * 1024\n"""Bytes of\n    a name."""\n'
    assert "| `name_bytes_max` | 2,048 (2 KiB) | Bytes of a name. |" in generate_docs.limits_page(
        source
    )


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("WINDOW_US", 3_600_000_000, "3,600,000,000 (1 h)"),
        ("WINDOW_US", 1_500, "1,500"),
        ("VALUE_BYTES_MAX", 1024 * 1024, "1,048,576 (1 MiB)"),
        ("VALUE_BYTES_MAX", 1023, "1,023"),
        ("KEYS_MAX", 1024, "1,024"),
    ],
)
def test_values_also_use_the_largest_exact_unit(name, value, words):
    assert generate_docs.format_limit(name, value) == words


def test_limit_without_a_docstring_is_rejected():
    with pytest.raises(SystemExit, match="KEYS_MAX needs a docstring"):
        generate_docs.limits_page("KEYS_MAX: Final = 1\n")


def test_non_constant_limit_is_rejected():
    with pytest.raises(SystemExit, match="not a constant"):
        generate_docs.limits_page('KEYS_MAX: Final = read_it()\n"""Keys."""\n')
