"""What differs between the releases of an application: its classes and its encryption keys."""

import os
import sys
from types import ModuleType

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

MODULE = "deployed_classes"

_IMPORTS = """
import dataclasses, enum, uuid
from pydantic import BaseModel, Field, field_validator
"""


def deploy_classes(source):
    """Replace the module in which LangGraph's serializer finds the classes, and return it."""
    module = sys.modules[MODULE] = ModuleType(MODULE)
    exec(_IMPORTS + source, vars(module))
    return module


class KeyRing:
    """A cipher that encrypts with the `current` key. Keys are numbers, which its name shows."""

    def __init__(self, current, retired=()):
        self.current, self._retired = current, retired

    def encrypt(self, plaintext):
        nonce = os.urandom(12)
        return f"key{self.current}", nonce + _aes(self.current).encrypt(nonce, plaintext, None)

    def decrypt(self, name, ciphertext):
        key = int(name.removeprefix("key"))
        if key in self._retired:
            raise LookupError(f"key {key} is retired")
        return _aes(key).decrypt(ciphertext[:12], ciphertext[12:], None)


def encrypting(current, retired=()):
    """Return a serializer that encrypts with a `KeyRing`."""
    return EncryptedSerializer(KeyRing(current, retired))


def _aes(key):
    return AESGCM(bytes([key]) * 16)
