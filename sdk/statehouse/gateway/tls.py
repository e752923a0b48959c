"""The certificate that the gateway and the console serve, reloaded when its files change."""

import ssl
from collections.abc import Callable
from pathlib import Path

from statehouse import InvalidRequestError
from statehouse._client.transport import certificate_problems
from statehouse._shared import text_files


class ServingCertificate:
    """Keeps the last usable pair of files, so they can be replaced one after the other.

    Attributes:
        context: The context to listen with.
    """

    def __init__(self, certificate: Path, key: Path, warn: Callable[[str], None]) -> None:
        self._files, self._warn = (certificate.absolute(), key.absolute()), warn
        self._last_problem = ""
        try:
            self._load(self._file_states())
        except (OSError, ValueError) as error:
            raise InvalidRequestError(f"cannot use --tls-cert and --tls-key: {error}") from None
        self.context = self._current
        # OpenSSL calls it in every handshake, even if the client sends no server name.
        self.context.sni_callback = self._select

    def has_expired(self) -> bool:
        """Whether the next client would get an expired certificate."""
        self._reload()
        return certificate_problems.has_expired(self._pem)

    def _select(self, connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:
        self._reload()
        connection.context = self._current

    def _reload(self) -> None:
        try:
            if (file_states := self._file_states()) != self._loaded_states:
                self._load(file_states)
            self._last_problem = ""
        except (OSError, ValueError) as error:
            if str(error) != self._last_problem:
                self._last_problem = str(error)
                self._warn(f"Still using the previous --tls-cert and --tls-key: {error}")

    def _load(self, file_states: list[tuple[int, int, int]]) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # OpenSSL reads the files itself, but would not say that one has the wrong encoding.
        pem, _ = map(text_files.read_text, self._files)
        # Without a password, OpenSSL would prompt for that of an encrypted key.
        context.load_cert_chain(*self._files, password=b"")
        self._current, self._pem, self._loaded_states = context, pem, file_states

    def _file_states(self) -> list[tuple[int, int, int]]:
        states = [file.stat() for file in self._files]
        return [(state.st_ino, state.st_size, state.st_mtime_ns) for state in states]
