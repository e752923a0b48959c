"""The limits page is generated from the code, where each limit documents its unit."""

import pytest

from scripts.tools import generate_docs


def test_limit_without_a_docstring_is_rejected():
    with pytest.raises(SystemExit, match="KEYS_MAX needs a docstring"):
        generate_docs.limits_page("KEYS_MAX: Final = 1\n")


def test_non_constant_limit_is_rejected():
    with pytest.raises(SystemExit, match="not a constant"):
        generate_docs.limits_page('KEYS_MAX: Final = read_it()\n"""Keys."""\n')
