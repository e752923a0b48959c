"""Reads and writes backups in S3, Google Cloud Storage and Azure Blob Storage, through obstore.

Credentials come from the environment. obstore's messages quote requests and responses, which can
contain access keys and signed URLs, so errors keep only the HTTP status and the error code.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from typing import IO, Any, Final, TypeVar, cast

from statehouse._shared.extras import requires_extra
from statehouse._shared.threads import interruptibly

_URL: Final = re.compile(r"(?P<bucket>(?:s3|gs|az)://[\w.-]+)/(?P<key>[^@?#]*[^@?#/])")
_PART_BYTES: Final = 32 * 1024 * 1024
"""S3 allows 10,000 parts, so a backup can have 312 GiB."""
_CONCURRENT_PARTS: Final = 2
_READ_AHEAD_BYTES: Final = 1024
"""tarfile reads the byte before each header and then the header; one request serves both."""
_TAIL_BYTES: Final = 4096
"""This many trailing bytes identify a backup, because they hold the checksum of its manifest."""
_SMALL_BYTES_MAX: Final = 1024 * 1024
_SMALL_TIMEOUT: Final = timedelta(seconds=30)
_LARGE_TIMEOUT: Final = timedelta(minutes=10)
"""Enough to send a part over a slow link."""
_RETRY_PERIOD: Final = timedelta(minutes=4)
"""Added to a request's timeout. A retry keeps its signature, which S3 accepts for 15 minutes."""
_EXTRA_SLASHES: Final = re.compile(r"(?<=[^:/])[\r\n]*(/[\r\n]*)+")
"""A job appends `/NAME` to a prefix, which may have been pasted with a slash or a line break."""
_SETTINGS_PREFIXES: Final = ("AWS_", "GOOGLE_", "AZURE_")
_BUSY: Final = re.compile(r"status code: (5\d\d|429)")
_RESERVATION_SUFFIX: Final = ".reserved"
_READ: Final = "s3:GetObject; without s3:ListBucket, a missing object is reported like this too"
_WRITE: Final = "s3:PutObject"
_NON_SECRET_DETAILS: Final = re.compile(
    r"status code: (\d{3}[A-Za-z ]*)|<Code>([A-Za-z]+)</Code>|(error sending request|timed out)"
)


Result = TypeVar("Result")


class ObjectStoreError(OSError):
    """A request to an object store failed. The message contains no credentials."""


class AccessDeniedError(ObjectStoreError):
    """The store rejected the credentials, or they lack a permission."""


class Bucket:
    """obstore's clients for one bucket, since each has one timeout and one policy for retries.

    Args:
        url: Such as "s3://backups".
        connect: Returns a client with this timeout, which retries for minutes if told to.
    """

    def __init__(self, url: str, connect: Callable[[timedelta, bool], Any]) -> None:
        self.url = url
        self._connect = cache(connect)
        self.large = self._connect(_LARGE_TIMEOUT, True)
        self._has_answered = False

    def without_long_retries(self) -> Bucket:
        """Return this bucket with clients that report a failure instead of waiting it out."""
        return Bucket(self.url, lambda timeout, _: self._connect(timeout, False))

    def request(self, send: Callable[[Any], Result], size_bytes: int = 0) -> Result:
        """Call `send` with the client that suits a request of this size."""
        timeout = _LARGE_TIMEOUT if size_bytes > _SMALL_BYTES_MAX else _SMALL_TIMEOUT
        if not self._has_answered:
            # A wrong endpoint must fail within seconds, and not after minutes of retries.
            self._has_answered = True
            try:
                return interruptibly(send, self._connect(timeout, False))
            except Exception as error:
                self._has_answered = "error sending request" not in str(error)
                if not _BUSY.search(str(error)):
                    raise
        return interruptibly(send, self._connect(timeout, True))


def _connect(url: str, timeout: timedelta, is_patient: bool) -> Any:
    from obstore.store import from_url

    # allow_http takes effect only if the operator configures an http:// endpoint.
    options: dict[str, Any] = {"client_options": {"timeout": timeout, "allow_http": True}}
    if is_patient:
        options["retry_config"] = {
            "max_retries": 1000,
            "retry_timeout": timeout + _RETRY_PERIOD,
            "backoff": {
                "init_backoff": timedelta(seconds=0.1),
                "max_backoff": timedelta(seconds=15),
                "base": 2,
            },
        }
    if url.startswith("s3:"):
        options["checksum_algorithm"] = "SHA256"  # Object Lock refuses an upload without one.
    return from_url(url, **options)


def _strip_settings() -> None:
    """Drop the whitespace around the variables that obstore reads, as a secret's final newline."""
    environment = os.environ  # noqa: TID251  # obstore reads the process's own.
    for name, value in list(environment.items()):
        if name.startswith(_SETTINGS_PREFIXES):
            environment[name] = value.strip()


class ObjectPath:
    """An object in a bucket, with the methods of `Path` that reading a backup needs."""

    def __init__(self, bucket: Bucket, key: str) -> None:
        self._bucket, self._key = bucket, key
        self._prefix, self.name = key[: key.rfind("/") + 1], key.rpartition("/")[2]
        self.parent = f"{bucket.url}/{self._prefix}"

    @classmethod
    def from_url(cls, url: str) -> ObjectPath:
        """Parse a URL. Raises ObjectStoreError or MissingDependencyError."""
        url = _EXTRA_SLASHES.sub("/", url.strip())
        match = _URL.fullmatch(url)
        if match is None:
            raise ObjectStoreError(
                "a URL must be s3://BUCKET/NAME, gs://BUCKET/NAME or az://CONTAINER/NAME, "
                "without @, ?, # or a trailing slash. Pass credentials in the environment, and use "
                "a pipe for other kinds of storage"
            )
        with requires_extra("object-store"):
            import obstore  # noqa: F401
        _strip_settings()
        with _redact_errors(f"cannot open {url}"):
            bucket = Bucket(match["bucket"], partial(_connect, match["bucket"]))
        return cls(bucket, match["key"])

    def __str__(self) -> str:
        return f"{self._bucket.url}/{self._key}"

    def with_name(self, name: str) -> ObjectPath:
        """Return the object with this name under the same prefix."""
        return ObjectPath(self._bucket, self._prefix + name)

    def child(self, name: str) -> ObjectPath:
        """Return the object with this name, taking this path as a directory."""
        return ObjectPath(self._bucket, f"{self._key}/{name}")

    def without_long_retries(self) -> ObjectPath:
        """Return this path for a caller that repeats a failed request itself."""
        return ObjectPath(self._bucket.without_long_retries(), self._key)

    def list_names(self) -> list[str]:
        """Return the names of the objects under this path."""
        with _redact_errors(f"cannot list {self}", "s3:ListBucket"):
            entries = self._bucket.request(lambda store: store.list(self._key).collect())
        return [entry["path"].removeprefix(f"{self._key}/") for entry in entries]

    def write_bytes(self, data: bytes) -> None:
        """Create or replace the object, atomically."""
        with _redact_errors(f"cannot upload {self}", _WRITE):
            self._bucket.request(lambda store: store.put(self._key, data), len(data))

    def exists(self) -> bool | None:
        """Return whether the object exists, or None if the credentials may not find out.

        S3 denies the request without s3:GetObject, and for a missing object also without
        s3:ListBucket. An incomplete upload does not exist.
        """
        with suppress(AccessDeniedError), _redact_errors(f"cannot look up {self}", _READ):
            try:
                self._size_bytes()
            except FileNotFoundError:
                return False
            return True
        return None

    def open(self, _mode: str = "rb") -> IO[bytes]:
        """Open the object for reading. Each read is at most one request."""
        with _redact_errors(f"cannot read {self}", _READ):
            size_bytes = self._size_bytes()
        return cast("IO[bytes]", _Download(self._bucket, self._key, size_bytes, str(self)))

    @contextmanager
    def upload(self) -> Iterator[IO[bytes]]:
        """Yield a file to write to. The object appears only if the block succeeds."""
        from obstore import open_writer

        with _redact_errors(f"cannot upload {self}", _WRITE):
            writer = open_writer(
                self._bucket.large,
                self._key,
                buffer_size=_PART_BYTES,
                max_concurrency=_CONCURRENT_PARTS,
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
            interruptibly(writer.close)
        # With write-only credentials, the store's acknowledgement is all there is.
        with suppress(AccessDeniedError), self.open() as file:
            file.seek(upload.size_bytes - len(upload.tail))
            if file.read(len(upload.tail) + 1) != upload.tail:
                raise ObjectStoreError(f"another process has replaced {self}; verify it")

    def _size_bytes(self) -> int:
        return int(self._bucket.request(lambda store: store.head(self._key))["size"])

    def _reserve(self) -> None:
        """Claim the name, which needs no permission to read.

        obstore cannot make the completion of a multipart upload conditional. So the name gets an
        empty object first. Keys that may only create could not replace that object, but neither
        can they replace a backup. A separate marker tells the two kinds of keys apart.
        """
        may_be_create_only = not self._bucket.url.startswith("s3:")
        if may_be_create_only:
            marker = self.with_name(self.name + _RESERVATION_SUFFIX)
            self._create_empty(marker._key)
            try:
                marker.write_bytes(b"")
            except AccessDeniedError:
                return
        self._create_empty(self._key)

    def _create_empty(self, key: str) -> None:
        from obstore.exceptions import AlreadyExistsError

        with _redact_errors(f"cannot upload {self}", _WRITE), suppress(AlreadyExistsError):
            self._bucket.request(lambda store: store.put(key, b"", mode="create"))
            return
        raise ObjectStoreError(
            f"{self} exists and was not replaced, because later backups may need it: choose "
            "another name, or delete it"
        )


class _Download(io.RawIOBase):
    def __init__(self, bucket: Bucket, key: str, size_bytes: int, url: str) -> None:
        self._bucket, self._key, self._size_bytes, self._url = bucket, key, size_bytes, url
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
            data = self._bucket.request(
                lambda store: store.get_range(self._key, start=start, end=end), end - start
            )
        self._buffer, self._buffer_offset = bytes(data), start


class _Upload(io.RawIOBase):
    def __init__(self, writer: Any, url: str) -> None:
        self._writer, self._url = writer, url
        self.size_bytes, self.tail = 0, b""

    def write(self, data: Any) -> int:
        with _redact_errors(f"cannot upload {self._url}", _WRITE):
            interruptibly(self._writer.write, bytes(data))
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
