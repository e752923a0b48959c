"""Reads and writes backups in S3, Google Cloud Storage and Azure Blob Storage, through obstore.

Credentials come from the environment. obstore's messages quote requests and responses, which can
contain access keys and signed URLs, so errors keep only the HTTP status and the error code.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any, Final, cast

from statehouse._shared.extras import requires_extra

_URL: Final = re.compile(r"(?P<bucket>(?:s3|gs|az)://[\w.-]+)/(?P<key>[^@?#]*[^@?#/])")
_PART_BYTES: Final = 32 * 1024 * 1024
"""S3 allows 10,000 parts, so a backup can have 312 GiB."""
_CONCURRENT_PARTS: Final = 2
_READ_AHEAD_BYTES: Final = 1024
"""tarfile reads the byte before each header and then the header; one request serves both."""
_TAIL_BYTES: Final = 4096
"""This many trailing bytes identify a backup, because they hold the checksum of its manifest."""
_CLIENT_OPTIONS: Final[Any] = {
    # The default of 30 s is too short to send a part over a slow link.
    "timeout": "10m",
    # Takes effect only if the operator configures an http:// endpoint.
    "allow_http": True,
}
_READ: Final = "s3:GetObject; without s3:ListBucket, a missing object is reported like this too"
_WRITE: Final = "s3:PutObject"
_NON_SECRET_DETAILS: Final = re.compile(
    r"status code: (\d{3}[A-Za-z ]*)|<Code>([A-Za-z]+)</Code>|(error sending request|timed out)"
)


class ObjectStoreError(OSError):
    """A request to an object store failed. The message contains no credentials."""


class AccessDeniedError(ObjectStoreError):
    """The store rejected the credentials, or they lack a permission."""


class ObjectPath:
    """An object in a bucket, with the methods of `Path` that reading a backup needs."""

    def __init__(self, bucket: str, key: str, store: Any) -> None:
        self._bucket, self._key, self._store = bucket, key, store
        self._prefix, self.name = key[: key.rfind("/") + 1], key.rpartition("/")[2]
        self.parent = f"{bucket}/{self._prefix}"

    @classmethod
    def from_url(cls, url: str) -> ObjectPath:
        """Parse a URL. Raises ObjectStoreError or MissingDependencyError."""
        match = _URL.fullmatch(url)
        if match is None:
            raise ObjectStoreError(
                "a URL must be s3://BUCKET/NAME, gs://BUCKET/NAME or az://CONTAINER/NAME, "
                "without @, ?, # or a trailing slash. Pass credentials in the environment, and use "
                "a pipe for other kinds of storage"
            )
        with requires_extra("object-store"):
            from obstore.store import from_url
        with _redact_errors(f"cannot open {url}"):
            store = from_url(match["bucket"], client_options=_CLIENT_OPTIONS)
        return cls(match["bucket"], match["key"], store)

    def __str__(self) -> str:
        return f"{self._bucket}/{self._key}"

    def with_name(self, name: str) -> ObjectPath:
        """Return the object with this name under the same prefix."""
        return ObjectPath(self._bucket, self._prefix + name, self._store)

    def child(self, name: str) -> ObjectPath:
        """Return the object with this name, taking this path as a directory."""
        return ObjectPath(self._bucket, f"{self._key}/{name}", self._store)

    def list_names(self) -> list[str]:
        """Return the names of the objects under this path."""
        with _redact_errors(f"cannot list {self}", "s3:ListBucket"):
            paths = [entry["path"] for page in self._store.list(self._key) for entry in page]
        return [path.removeprefix(f"{self._key}/") for path in paths]

    def write_bytes(self, data: bytes) -> None:
        """Create or replace the object, atomically."""
        with _redact_errors(f"cannot upload {self}", _WRITE):
            self._store.put(self._key, data)

    def exists(self) -> bool | None:
        """Return whether the object exists, or None if the credentials may not find out.

        S3 denies the request without s3:GetObject, and for a missing object also without
        s3:ListBucket. An incomplete upload does not exist.
        """
        with suppress(AccessDeniedError), _redact_errors(f"cannot look up {self}", _READ):
            try:
                self._store.head(self._key)
            except FileNotFoundError:
                return False
            return True
        return None

    def open(self, _mode: str = "rb") -> IO[bytes]:
        """Open the object for reading. Each read is at most one request."""
        with _redact_errors(f"cannot read {self}", _READ):
            size_bytes = self._store.head(self._key)["size"]
        return cast("IO[bytes]", _Download(self._store, self._key, size_bytes, str(self)))

    @contextmanager
    def upload(self) -> Iterator[IO[bytes]]:
        """Yield a file to write to. The object appears only if the block succeeds."""
        from obstore import open_writer

        with _redact_errors(f"cannot upload {self}", _WRITE):
            writer = open_writer(
                self._store, self._key, buffer_size=_PART_BYTES, max_concurrency=_CONCURRENT_PARTS
            )
        upload = _Upload(writer, str(self))
        # Not `with writer`, which completes the upload after an exception too.
        yield cast("IO[bytes]", upload)
        exists = self.exists()
        if exists:
            raise ObjectStoreError(f"another process has written {self}; verify it")
        if exists is None:
            self._reserve()
        with _redact_errors(f"cannot complete the upload of {self}", _WRITE):
            writer.close()
        # With write-only credentials, the store's acknowledgement is all there is.
        with suppress(AccessDeniedError), self.open() as file:
            file.seek(upload.size_bytes - len(upload.tail))
            if file.read(len(upload.tail) + 1) != upload.tail:
                raise ObjectStoreError(f"another process has replaced {self}; verify it")

    def _reserve(self) -> None:
        """Create an empty object unless one exists, which needs no permission to read.

        obstore cannot make the completion of a multipart upload conditional.
        """
        from obstore.exceptions import AlreadyExistsError

        with _redact_errors(f"cannot upload {self}", _WRITE), suppress(AlreadyExistsError):
            self._store.put(self._key, b"", mode="create")
            return
        raise ObjectStoreError(
            f"{self} exists and was not replaced, because later backups may need it: choose "
            "another name, or delete it"
        )


class _Download(io.RawIOBase):
    def __init__(self, store: Any, key: str, size_bytes: int, url: str) -> None:
        self._store, self._key, self._size_bytes, self._url = store, key, size_bytes, url
        self._offset = 0
        self._buffer, self._buffer_offset = b"", 0

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, self._size_bytes)[whence]
        return self._offset

    def read(self, size: int = -1) -> bytes:
        start = self._offset
        end = self._size_bytes if size < 0 else min(start + size, self._size_bytes)
        if start >= end:
            return b""
        if start < self._buffer_offset or end > self._buffer_offset + len(self._buffer):
            self._fetch(start, min(max(end, start + _READ_AHEAD_BYTES), self._size_bytes))
        data = self._buffer[start - self._buffer_offset : end - self._buffer_offset]
        self._offset += len(data)
        if end == self._buffer_offset + len(self._buffer):
            # Free the buffer: all backups of an incremental chain stay open at once.
            self._buffer = b""
        return data

    def _fetch(self, start: int, end: int) -> None:
        with _redact_errors(f"cannot read {self._url}", _READ):
            self._buffer = bytes(self._store.get_range(self._key, start=start, end=end))
        self._buffer_offset = start


class _Upload(io.RawIOBase):
    def __init__(self, writer: Any, url: str) -> None:
        self._writer, self._url = writer, url
        self.size_bytes, self.tail = 0, b""

    def write(self, data: Any) -> int:
        with _redact_errors(f"cannot upload {self._url}", _WRITE):
            self._writer.write(bytes(data))
        self.size_bytes += len(data)
        self.tail = (self.tail + bytes(data[-_TAIL_BYTES:]))[-_TAIL_BYTES:]
        return len(data)


@contextmanager
def _redact_errors(action: str, permission: str = "") -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise ObjectStoreError(f"{action}: the object or its bucket does not exist") from None
    except Exception as error:
        details = dict.fromkeys("".join(parts) for parts in _NON_SECRET_DETAILS.findall(str(error)))
        message = (
            f"{action}: {', '.join(details) or type(error).__name__}; check the bucket, and the "
            "endpoint, region and credentials in the environment"
        )
        if permission and any(detail.startswith("403") for detail in details):
            raise AccessDeniedError(f"{message}. On S3, this needs {permission}") from None
        raise ObjectStoreError(message) from None
