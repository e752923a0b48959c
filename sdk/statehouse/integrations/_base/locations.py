"""Accepts a client or a URL under the argument names of the frameworks' own classes."""

from statehouse import InvalidRequestError
from statehouse.integrations._base.clients import ClientOrUrl


def one_location(**arguments: ClientOrUrl) -> ClientOrUrl:
    """Return the one argument that is not None, if any.

    Raises:
        InvalidRequestError: Several were given.
    """
    given = {name: value for name, value in arguments.items() if value is not None}
    if len(given) > 1:
        raise InvalidRequestError(f"{' and '.join(given)} say where the data is; pass only one")
    return next(iter(given.values()), None)


def url_of_service(uri: str | None) -> str | None:
    """Remove the scheme by which ADK chose a service, as in `statehouse://localhost:50051`.

    Raises:
        InvalidRequestError: The URI has options.
    """
    if uri is None:
        return None
    if "?" in uri:
        raise InvalidRequestError(
            "a service URI takes no options after `?`; use environment variables, such as"
            " STATEHOUSE_NAMESPACE"
        )
    return uri.split("://", 1)[-1]
