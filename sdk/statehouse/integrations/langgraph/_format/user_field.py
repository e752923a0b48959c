"""The field of a graph's state that identifies a thread's user.

There is one rule: **a thread belongs to every id that this field has had in any of its
checkpoints or pending writes**, those of subgraphs included. The saver applies it to each that it
stores, the importer to each that it copies, and `assignment` to those that are already stored.

The id becomes a value of the thread's `user_id` attribute, exactly like one in a run's config. So
whatever reads a thread's users needs no setting. See docs/design/integrations.md#a-threads-user.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any, Self
from uuid import UUID

from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import USER_FIELD, Labels, as_label, attribute_value
from statehouse.conversations.model import Placeholder
from statehouse.errors import InvalidRequestError
from statehouse.limits import ATTRIBUTE_VALUE_BYTES_MAX


@dataclass(frozen=True, slots=True)
class UserField:
    """A key of the state, such as `customer_id`, or a path into its value, such as `customer.id`.

    Raises:
        InvalidRequestError: The path is malformed.
    """

    path: str

    def __post_init__(self) -> None:
        if not isinstance(self.path, str) or not all(self.path.split(".")):
            raise InvalidRequestError(
                f"the user field is {self.path!r}; use a key of the graph's state, such as"
                " 'customer_id', or a path such as 'customer.id'"
            )
        if attribute_value(self.path) != self.path:
            raise InvalidRequestError(
                f"the user field's path is longer than {ATTRIBUTE_VALUE_BYTES_MAX} bytes"
            )

    @classmethod
    def all_in(cls, attributes: Mapping[str, Sequence[str]]) -> list[Self]:
        """Return the fields that a thread's attributes name. Malformed ones are left out."""
        fields = []
        for path in attributes.get(USER_FIELD, ()):
            with suppress(InvalidRequestError):
                fields.append(cls(path))
        return fields

    @property
    def channel(self) -> str:
        """The key of the state, which is also the name of its channel in a checkpoint."""
        channel, _, _ = self.path.partition(".")
        return channel

    def value_in(self, channel_value: Any) -> Any:
        """Return the field's value, or None if a part of its path is missing.

        `channel_value` may be the application's own object, or the plain data that the decoder
        makes of it. If the decoder could not read it, the result is that `Placeholder`.
        """
        value = channel_value
        _, *inner_names = self.path.split(".")
        for name in inner_names:
            if isinstance(value, Placeholder):
                break
            is_dict = isinstance(value, Mapping)
            value = value.get(name) if is_dict else getattr(value, name, None)
        return value

    def attributes_for(self, *user_ids: str, labels: Labels | None = None) -> dict[str, list[str]]:
        """Return the attributes to add to a thread in which the field has had some ids.

        They include those of `labels`, which may name further users.
        """
        labels = labels or Labels()
        name = state_user_name()
        all_ids = tuple(dict.fromkeys([*labels.metadata.get(name, ()), *user_ids]))
        labels = Labels(metadata={**labels.metadata, name: all_ids}, tags=labels.tags)
        return labels.attributes() | {USER_FIELD: [self.path]}


def state_user_name() -> str:
    """Return the name of the metadata, usually `user_id`, under which a field's ids are listed."""
    preferred_name, *_ = user_metadata()
    return preferred_name


def user_id_of(value: Any) -> str | None:
    """Return the text of a user's id, or None if a value is not an id.

    An id is a non-empty string, an integer or a UUID. It has the same text as in a run's config,
    and as in the stored state: 7 and "7" are one user, and so are a UUID and its string.
    """
    if isinstance(value, Enum):
        value = value.value  # This is what LangGraph stores.
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, bool | Placeholder) or not isinstance(value, str | int):
        return None
    return as_label(value) or None
