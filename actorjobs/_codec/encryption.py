"""Keys that encrypt what runs are given and what they return, and the form in which that is stored.

An encrypted value is JSON text: `{"$encrypted": "<base64>"}`, maybe with readable fields after the first one. The bytes
are the id of the key (4), a salt (12), a nonce (12), and the text under AES-256-GCM with its tag. The AES key is
derived from the key and the salt by HKDF-SHA256. The associated data is the value's owner, such as the id of its run:
so nobody can move a value to another run, and read it there.
"""

from __future__ import annotations

import os
from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import a2b_base64, b2a_base64
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from actorjobs.errors import EncryptionKeyMissing, InvalidOption

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

ENCRYPTED: Final = '{"$encrypted": "'
"""Each encrypted value begins with this. No other does, because our JSON has no space after a colon."""

MISSING_KEY_DELAY: Final = 60.0
"""A worker that lacks the key of a run puts the run off for so long."""

_KEY_BYTES, _ID_BYTES, _HEADER_BYTES, _NONCE_BYTES = 32, 4, 16, 12
_USES_OF_A_SALT: Final = 2**28
"""With random nonces one AES key may encrypt 2**32 values (NIST SP 800-38D, 8.3). A large fleet makes more."""


class Keys:
    """The keys for `Runtime(encryption=...)`. The first one encrypts, all of them decrypt.

    A key is 32 random bytes in base64, as `Keys.generate()` and `actorjobs keys new` make it. `InvalidOption` for
    anything else, and if the package `cryptography` is missing."""

    def __init__(self, *keys: str) -> None:
        try:
            from cryptography.exceptions import InvalidTag
        except ImportError:
            raise InvalidOption("encryption needs cryptography: install actorjobs[encryption]") from None
        if not keys:
            raise InvalidOption("Keys takes at least one key: `actorjobs keys new` makes one")
        secrets = [_secret_of(key, number) for number, key in enumerate(keys, 1)]
        self._secrets = {sha256(b"actorjobs key id" + one).digest()[:_ID_BYTES]: one for one in secrets}
        self._damaged = (InvalidTag, ValueError)
        self._aes = lru_cache(maxsize=4096)(self._derive)
        self._header, self._uses_left = b"", 0

    @staticmethod
    def generate() -> str:
        """A new key."""
        return urlsafe_b64encode(os.urandom(_KEY_BYTES)).decode()

    @property
    def ids(self) -> tuple[str, ...]:
        """The names of the keys in errors and reports, in their order: eight hex digits that tell nothing of a key."""
        return tuple(one.hex() for one in self._secrets)

    def __repr__(self) -> str:
        return f"<Keys {', '.join(self.ids)}>"

    def encrypt(self, text: str, owner: str, readable: str = "{}") -> str:
        """The stored form of this text. `readable` is a JSON object, whose fields stand beside it."""
        if self._uses_left <= 0:
            self._header = next(iter(self._secrets)) + os.urandom(_HEADER_BYTES - _ID_BYTES)
            self._uses_left = _USES_OF_A_SALT
        self._uses_left -= 1
        header, nonce = self._header, os.urandom(_NONCE_BYTES)
        stored = header + nonce + self._aes(header).encrypt(nonce, text.encode(), owner.encode())
        rest = "}" if readable == "{}" else f",{readable[1:]}"
        return f'{ENCRYPTED}{b2a_base64(stored, newline=False).decode()}"{rest}'

    def decrypt(self, stored: str, owner: str) -> str | None:
        """The text of an encrypted value; None if the value is damaged, or has another owner. Without its key it stays
        as it is."""
        try:
            raw = a2b_base64(stored[len(ENCRYPTED) : stored.index('"', len(ENCRYPTED))])
            if len(raw) > _HEADER_BYTES and raw[:_ID_BYTES] not in self._secrets:
                return stored
            begin = _HEADER_BYTES + _NONCE_BYTES
            header, nonce, rest = raw[:_HEADER_BYTES], raw[_HEADER_BYTES:begin], raw[begin:]
            return self._aes(header).decrypt(nonce, rest, owner.encode()).decode()
        except (*self._damaged, KeyError):
            return None

    def _derive(self, header: bytes) -> AESGCM:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        derivation = HKDF(SHA256(), _KEY_BYTES, salt=header, info=b"actorjobs encryption 1")
        return AESGCM(derivation.derive(self._secrets[header[:_ID_BYTES]]))


def _secret_of(key: object, number: int) -> bytes:
    with suppress(ValueError):
        if isinstance(key, str) and len(secret := urlsafe_b64decode(key.strip())) == _KEY_BYTES:
            return secret
    raise InvalidOption(f"encryption key {number} is not 32 bytes in base64: `actorjobs keys new` makes one")


def is_encrypted(value: object) -> bool:
    """Return `True` for encrypted text. A corrupt row may hold a value of any type."""
    return isinstance(value, str) and value.startswith(ENCRYPTED)


def parse_key_id(stored: str) -> str:
    """The id of the key that an encrypted value needs."""
    with suppress(ValueError):
        return a2b_base64(stored[len(ENCRYPTED) :][:8])[:_ID_BYTES].hex()
    return ""


def missing_key_error(key_id: str) -> EncryptionKeyMissing:
    """The error for a value that needs this key."""
    return EncryptionKeyMissing(
        f"it is encrypted with the key {key_id}, which this process does not have: "
        "add that to Runtime(encryption=...) or ACTORJOBS_ENCRYPTION_KEYS"
    )


def check_decrypted(*texts: str | None) -> None:
    """`EncryptionKeyMissing` if one of these is still encrypted."""
    for text in texts:
        if text is not None and is_encrypted(text):
            raise missing_key_error(parse_key_id(text))
