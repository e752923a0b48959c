"""The client certificate of a client that has only a token. It identifies nobody.

gRPC for Python either requires a client certificate or never asks for one. A node that accepts both
certificates and tokens therefore requires one, and also trusts this one. Its key is public. It is
self-signed, has no name that could map to a user, and may not sign other certificates.
"""

from pathlib import Path
from typing import Final

FILE: Final = Path(__file__).with_name("anonymous.pem")
"""The certificate and its key."""

CERTIFICATE, KEY = (b"-----BEGIN" + block for block in FILE.read_bytes().split(b"-----BEGIN")[1:])
