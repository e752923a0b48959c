"""Makes the certificates by which nodes and users prove who they are.

One authority signs all of a cluster. Its key stays with the operator, on no node. A certificate
names its owner by a URI: statehouse://node/NAME or statehouse://user/NAME.
"""

from __future__ import annotations

import ipaddress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from cryptography import x509

OWNER: Final = "statehouse://"
AUTHORITY_DAYS: Final = 3650
_CLOCK_SKEW: Final = timedelta(days=1)


class KeyPair(NamedTuple):
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes


def make_authority(now: datetime) -> KeyPair:
    """A new authority, valid for ten years, with a name of its own."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    mark = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:8]
    name = _name(f"Statehouse authority {mark}")
    # One more may stand between it and a node: the authority that follows it.
    builder = _authority(name, name, key.public_key(), now, path_length=1)
    return _signed(builder, key, key)


def vouch(authority: KeyPair, successor: bytes, now: datetime) -> bytes:
    """A certificate by which whoever trusts this authority trusts its successor, too."""
    from cryptography import x509

    issuer, issuer_key = _loaded(authority)
    later = x509.load_pem_x509_certificate(successor)
    builder = _authority(later.subject, issuer.subject, later.public_key(), now, path_length=0)
    return _pem(builder.add_extension(_issued_by(issuer), critical=False), issuer_key)


def make_certificate(
    authority: KeyPair,
    owner: str,
    hosts: Sequence[str],
    now: datetime,
    days: int,
    key: Any = None,
) -> KeyPair:
    """A certificate for "node/NAME" or "user/NAME"; a node's names the hosts it is reached at.

    It ends with its authority at the latest, so who counts its days is warned of that end, too.
    key: the private key; without it a new one is made.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer, issuer_key = _loaded(authority)
    key = key or ec.generate_private_key(ec.SECP256R1())
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if hosts:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
    names = [x509.UniformResourceIdentifier(OWNER + owner), *_hosts(hosts)]
    end = min(now + timedelta(days=days), issuer.not_valid_after_utc)
    builder = (
        _builder(_name(owner), issuer.subject, key.public_key(), now, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_issued_by(issuer), critical=False)
    )
    return _signed(builder, key, issuer_key)


def split(certificates: bytes) -> list[bytes]:
    """The single certificates of a file."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    found = x509.load_pem_x509_certificates(certificates)
    return [certificate.public_bytes(Encoding.PEM) for certificate in found]


def fits(pair: KeyPair) -> bool:
    """Whether the key is that of the certificate."""
    certificate, key = _loaded(pair)
    return bool(certificate.public_key() == key.public_key())


def name_of(certificate: bytes) -> str:
    """The common name of its owner."""
    from cryptography import x509

    subject = x509.load_pem_x509_certificate(certificate).subject
    return str(subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)


def end_of(certificate: bytes) -> datetime:
    """When it ends."""
    from cryptography import x509

    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc


def serial_of(certificate: bytes) -> str:
    """The number of a certificate, in hexadecimal digits without zeros before."""
    from cryptography import x509

    return f"{x509.load_pem_x509_certificate(certificate).serial_number:x}"


def owner_serial_of(file: bytes) -> str:
    """The number of the one certificate in a file that is a node's or a user's.

    Credentials hold their authority's, too. Raises ValueError if there is no other.
    """
    return f"{_owned(file).serial_number:x}"


def owner_and_begin_of(file: bytes) -> tuple[str, datetime]:
    """Whose that certificate is, as "user/NAME" or "node/NAME", and since when it is valid.

    The owner is empty if it has a name of another kind. Raises ValueError as `owner_serial_of`.
    """
    from cryptography import x509

    certificate = _owned(file)
    owners = [
        name.removeprefix(OWNER)
        for extension in certificate.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value.get_values_for_type(x509.UniformResourceIdentifier)
        if name.startswith(OWNER)
    ]
    begin = certificate.not_valid_before_utc
    return (owners[0] if len(owners) == 1 else ""), begin


def names_of(certificate: bytes) -> list[tuple[str, str]]:
    """The names of its owner, each with its kind: URI, DNS or CN, the common name."""
    from cryptography import x509

    loaded = x509.load_pem_x509_certificate(certificate)
    common = loaded.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    found = [("CN", str(name.value)) for name in common]
    for extension in loaded.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            uris = extension.value.get_values_for_type(x509.UniformResourceIdentifier)
            hosts = extension.value.get_values_for_type(x509.DNSName)
            found += [*(("URI", uri) for uri in uris), *(("DNS", host) for host in hosts)]
    return found


def _owned(file: bytes) -> x509.Certificate:
    from cryptography import x509

    for certificate in x509.load_pem_x509_certificates(file):
        values = [extension.value for extension in certificate.extensions]
        if not any(isinstance(value, x509.BasicConstraints) and value.ca for value in values):
            return certificate
    raise ValueError("only an authority's certificate is there")


def hosts_of(certificate: bytes) -> list[str]:
    """The hosts that a certificate names."""
    from cryptography import x509

    loaded = x509.load_pem_x509_certificate(certificate)
    names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return [*names.get_values_for_type(x509.DNSName), *addresses]


def _hosts(hosts: Iterable[str]) -> Iterable[x509.GeneralName]:
    from cryptography import x509

    for host in hosts:
        try:
            yield x509.IPAddress(ipaddress.ip_address(host))
        except ValueError:
            yield x509.DNSName(host)


def _loaded(pair: KeyPair) -> tuple[x509.Certificate, Any]:
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization

    key = serialization.load_pem_private_key(pair.key, None)
    return x509.load_pem_x509_certificate(pair.certificate), key


def _name(text: str) -> x509.Name:
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _authority(
    subject: x509.Name, issuer: x509.Name, key: Any, now: datetime, *, path_length: int
) -> x509.CertificateBuilder:
    from cryptography import x509

    return (
        _builder(subject, issuer, key, now, now + timedelta(days=AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
    )


def _issued_by(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    from cryptography import x509

    key: Any = issuer.public_key()
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(key)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: Any, now: datetime, end: datetime
) -> x509.CertificateBuilder:
    from cryptography import x509

    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    from cryptography import x509

    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _signed(builder: x509.CertificateBuilder, key: Any, issuer_key: Any) -> KeyPair:
    from cryptography.hazmat.primitives import serialization

    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return KeyPair(_pem(builder, issuer_key), private)


def _pem(builder: x509.CertificateBuilder, issuer_key: Any) -> bytes:
    from cryptography.hazmat.primitives import hashes, serialization

    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
