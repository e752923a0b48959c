"""Create and parse the X.509 certificates used for mutual TLS. Requires `cryptography`.

One CA signs all certificates of a cluster; its key stays with the operator. A certificate names its
owner in a URI subject alternative name: statehouse://node/NAME or statehouse://user/NAME.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

OWNER_URI_PREFIX: Final = "statehouse://"
CA_DAYS: Final = 3650
_CLOCK_SKEW: Final = timedelta(days=1)


class KeyPair(NamedTuple):
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes


def create_ca(now: datetime) -> KeyPair:
    """Create a self-signed CA with a unique name, valid for ten years."""
    key = ec.generate_private_key(ec.SECP256R1())
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:8]
    name = _name(f"Statehouse CA {key_id}")
    # Allow one intermediate: the cross-signed successor during a CA rotation.
    builder = _ca_builder(name, name, key.public_key(), now, path_length=1)
    return _sign_pair(builder, key, key)


def cross_sign(ca: KeyPair, successor: bytes, now: datetime) -> bytes:
    """Cross-sign `successor`, so that peers that trust only `ca` also trust it."""
    issuer, issuer_key = _load(ca)
    successor_certificate = x509.load_pem_x509_certificate(successor)
    builder = _ca_builder(
        successor_certificate.subject,
        issuer.subject,
        successor_certificate.public_key(),
        now,
        path_length=0,
    )
    return _sign(builder.add_extension(_authority_key_id(issuer), critical=False), issuer_key)


def issue_certificate(
    ca: KeyPair,
    owner: str,
    hosts: Sequence[str],
    now: datetime,
    days: int,
    key: Any = None,
) -> KeyPair:
    """Issue a certificate for `owner`, which is "node/NAME" or "user/NAME".

    It expires no later than the CA, so monitoring its expiry also covers the CA's. With `hosts`, it
    is also a server certificate. A new private key is generated unless `key` is given.
    """
    issuer, issuer_key = _load(ca)
    key = key or ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if hosts:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    names = [x509.UniformResourceIdentifier(OWNER_URI_PREFIX + owner), *_general_names(hosts)]
    expires_at = min(now + timedelta(days=days), issuer.not_valid_after_utc)
    builder = (
        _builder(_name(owner), issuer.subject, key.public_key(), now, expires_at)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_authority_key_id(issuer), critical=False)
    )
    return _sign_pair(builder, key, issuer_key)


def split(certificates: bytes) -> list[bytes]:
    """Split a PEM bundle into single certificates."""
    parsed = x509.load_pem_x509_certificates(certificates)
    return [certificate.public_bytes(serialization.Encoding.PEM) for certificate in parsed]


def key_matches(pair: KeyPair) -> bool:
    """Return whether the private key belongs to the certificate."""
    certificate, key = _load(pair)
    return bool(certificate.public_key() == key.public_key())


def common_name(certificate: bytes) -> str:
    """Return the subject's common name."""
    subject = x509.load_pem_x509_certificate(certificate).subject
    return str(subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)


def not_after(certificate: bytes) -> datetime:
    """Return the expiry time."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc


def serial(certificate: bytes) -> str:
    """Return the serial number in hexadecimal, without leading zeros."""
    return f"{x509.load_pem_x509_certificate(certificate).serial_number:x}"


def leaf_serial(file: bytes) -> str:
    """Return the serial number of the first non-CA certificate, or raise ValueError."""
    return f"{_leaf(file).serial_number:x}"


def leaf_owner_and_not_before(file: bytes) -> tuple[str, datetime]:
    """Return the owner and the start of validity of the first non-CA certificate.

    The owner is "user/NAME" or "node/NAME", or empty if the certificate uses another naming scheme.
    Raises ValueError if there is no such certificate.
    """
    certificate = _leaf(file)
    owners = [
        name.removeprefix(OWNER_URI_PREFIX)
        for extension in certificate.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value.get_values_for_type(x509.UniformResourceIdentifier)
        if name.startswith(OWNER_URI_PREFIX)
    ]
    not_before = certificate.not_valid_before_utc
    return (owners[0] if len(owners) == 1 else ""), not_before


def subject_names(certificate: bytes) -> list[tuple[str, str]]:
    """Return the subject's names as (kind, name), where kind is URI, DNS or CN."""
    parsed_certificate = x509.load_pem_x509_certificate(certificate)
    common = parsed_certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    names = [("CN", str(name.value)) for name in common]
    for extension in parsed_certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            uris = extension.value.get_values_for_type(x509.UniformResourceIdentifier)
            hosts = extension.value.get_values_for_type(x509.DNSName)
            names += [*(("URI", uri) for uri in uris), *(("DNS", host) for host in hosts)]
    return names


def _leaf(file: bytes) -> x509.Certificate:

    for certificate in x509.load_pem_x509_certificates(file):
        values = [extension.value for extension in certificate.extensions]
        if not any(isinstance(value, x509.BasicConstraints) and value.ca for value in values):
            return certificate
    raise ValueError("the file contains only CA certificates")


def subject_hosts(certificate: bytes) -> list[str]:
    """Return the DNS names and IP addresses in the certificate."""
    parsed_certificate = x509.load_pem_x509_certificate(certificate)
    names = parsed_certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return [*names.get_values_for_type(x509.DNSName), *addresses]


def _general_names(hosts: Iterable[str]) -> Iterable[x509.GeneralName]:

    for host in hosts:
        try:
            yield x509.IPAddress(ipaddress.ip_address(host))
        except ValueError:
            yield x509.DNSName(host)


def _load(pair: KeyPair) -> tuple[x509.Certificate, Any]:

    key = serialization.load_pem_private_key(pair.key, None)
    return x509.load_pem_x509_certificate(pair.certificate), key


def _name(text: str) -> x509.Name:

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _ca_builder(
    subject: x509.Name, issuer: x509.Name, key: Any, now: datetime, *, path_length: int
) -> x509.CertificateBuilder:

    return (
        _builder(subject, issuer, key, now, now + timedelta(days=CA_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
    )


def _authority_key_id(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:

    key: Any = issuer.public_key()
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(key)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: Any, now: datetime, expires_at: datetime
) -> x509.CertificateBuilder:

    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(expires_at)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:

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


def _sign_pair(builder: x509.CertificateBuilder, key: Any, issuer_key: Any) -> KeyPair:

    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return KeyPair(_sign(builder, issuer_key), private)


def _sign(builder: x509.CertificateBuilder, issuer_key: Any) -> bytes:

    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
