"""The keys of a Pydantic AI conversation store."""

from typing import Final
from urllib.parse import quote

from statehouse._values.names import fit_name

PYDANTIC_RECORDS: Final = "record/"


def pydantic_record_key(conversation_id: str) -> str:
    """Return the key of a conversation's record."""
    return fit_name(PYDANTIC_RECORDS + quote(conversation_id, safe=""))
