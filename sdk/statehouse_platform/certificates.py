"""Reads a certificate's dates and algorithms, and knows which of them gRPC can use.

Python's `ssl` is OpenSSL, but gRPC brings BoringSSL, which has fewer algorithms. With another one,
it only reports that the handshake failed. A test compares the tables here with real connections.

Neither the client nor the server depends on `cryptography`, and `ssl` does not decode these fields.
Nothing here grants access: the TLS libraries verify the certificates.
"""

import re
from base64 import b64decode
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

_PEM_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17

# The DER content of a key's AlgorithmIdentifier (RFC 3279, 5480 and 8410).
_EC: Final = "06072a8648ce3d0201"
_KEY_TYPES: Final = {
    "06092a864886f70d0101010500": "RSA",
    _EC + "06082a8648ce3d030107": "P-256",
    _EC + "06052b81040022": "P-384",
    _EC + "06052b81040023": "P-521",
    "06032b6570": "Ed25519",
}
_LEAF_KEY_TYPES: Final = ("RSA", "P-256", "P-384")
_NIST_SIGNATURES: Final = bytes.fromhex("06096086480165030403")
"""Begins the identifiers of signatures with SHA-3, DSA or ML-DSA."""


class Certificate(NamedTuple):
    """Some fields of a certificate (RFC 5280 §4.1). The names and the algorithm are in DER."""

    subject: bytes
    issuer: bytes
    not_before: datetime
    not_after: datetime
    key_type: str
    """Empty if gRPC does not know it."""
    signature_algorithm: bytes


def parse(pem: str) -> list[Certificate]:
    """Return the readable certificates in a text, in order."""
    certificates = []
    for encoded in _PEM_CERTIFICATE.findall(pem):
        with suppress(ValueError, IndexError):
            certificates.append(_parse_der(b64decode(encoded)))
    return certificates


def chain_in(certificates: Sequence[Certificate]) -> list[Certificate]:
    """Return the first certificate and its issuers among the others, going by their names.

    Of several certificates of one issuer, as during a rotation, the longest-lived counts.
    """
    chain = list(certificates[:1])
    while chain and chain[-1].issuer != chain[-1].subject:
        issuers = [c for c in certificates if c.subject == chain[-1].issuer and c not in chain]
        if not issuers:
            break
        chain.append(max(issuers, key=lambda issuer: issuer.not_after))
    return chain


def first_to_expire(chain: Sequence[Certificate]) -> Certificate:
    """Return the certificate whose expiry ends the chain's validity."""
    return min(chain, key=lambda certificate: certificate.not_after)


def grpc_problem(chain: Sequence[Certificate]) -> str:
    """Return why gRPC cannot connect with a chain that starts at its leaf, or ""."""
    leaf, *issuers = chain
    if leaf.key_type not in _LEAF_KEY_TYPES:
        key_type = f" ({leaf.key_type})" if leaf.key_type else ""
        return f"gRPC cannot use its type of key{key_type}; use RSA, P-256 or P-384"
    if not all(issuer.key_type for issuer in issuers):
        return f"gRPC cannot use its CA's type of key; use {', '.join(_KEY_TYPES.values())}"
    signed = [certificate for certificate in chain if certificate.issuer != certificate.subject]
    if any(certificate.signature_algorithm.startswith(_NIST_SIGNATURES) for certificate in signed):
        return "gRPC cannot verify its signature; sign with SHA-256, SHA-384 or SHA-512"
    return ""


def _parse_der(der: bytes) -> Certificate:
    to_be_signed = _der_elements(_der_elements(der)[0][1])[0][1]
    _serial, algorithm, issuer, validity, subject, key, *_ = [
        content for tag, content in _der_elements(to_be_signed) if tag != _VERSION_TAG
    ]
    not_before, not_after = [_parse_time(*element) for element in _der_elements(validity)]
    key_type = _KEY_TYPES.get(_der_elements(key)[0][1].hex(), "")
    return Certificate(subject, issuer, not_before, not_after, key_type, algorithm)


def _der_elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split consecutive DER elements into their tags and contents."""
    elements = []
    while der:
        start, length = 2, der[1]
        if length > 0x7F:
            start += length & 0x7F
            length = int.from_bytes(der[2:start], "big")
        elements.append((der[0], der[start : start + length]))
        der = der[start + length :]
    return elements


def _parse_time(tag: int, content: bytes) -> datetime:
    year = "%y" if tag == _UTC_TIME_TAG else "%Y"
    return datetime.strptime(content.decode("ascii"), f"{year}%m%d%H%M%S%z")
