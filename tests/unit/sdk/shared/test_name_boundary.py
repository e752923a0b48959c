"""Every version of Python ends a name at the same place, unless `depends_on_python` says so."""

import sys
import zlib

import pytest
from statehouse._shared.replicated.name_boundary import depends_on_python, may_cut

NAMES = (
    "ticket-7 José Jose\u0301 Straße GROẞ Nguyễn Çağla Ștefan Ольга Ελένη محمد דָּוִד प्रिया প্রিয়া தமிழ் "
    "ಕನ್ನಡ สมศักดิ์ ລາວ မြန်မာ ខ្មែរ ሰላም ნინო Անի ⵜⴰⵎⴰⵣⵉⵖⵜ 王伟 𠮷 さくら サトー 김민준 令和㋿ "
    "users/ chat: chat- € 🙂 🩷 🫩 ❤\ufe0f"
)


@pytest.mark.parametrize("name", ["", *NAMES.split()])
def test_ordinary_names_do_not_depend_on_python(name):
    assert not any(depends_on_python(name[:end]) for end in range(len(name) + 1))


@pytest.mark.parametrize("letter", ["\U00031350", "\U0002ebf0", "\u1c89", "\u0378"], ids=ascii)
def test_a_recent_or_future_letter_matters_only_at_the_end(letter):
    assert depends_on_python(f"user-{letter}")
    assert not depends_on_python(f"user-{letter}/")


def test_the_other_letters_are_exactly_those_of_unicode_14():
    """The count and the checksum are of the categories L, M and N in the tables of Python 3.11."""
    characters = map(chr, range(sys.maxunicode + 1))
    letters = "".join(c for c in characters if may_cut(c) and not depends_on_python(c))
    assert (len(letters), zlib.crc32(letters.encode())) == (135_955, 4_218_344_813)
