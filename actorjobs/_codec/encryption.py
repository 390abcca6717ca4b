"""Encryption keys and the storage format of encrypted values.

An encrypted value is the JSON text `{"$encrypted": "<base64>"}`, optionally followed by
plaintext fields in the same object. The decoded bytes are the key ID (4 bytes), a salt
(12), a nonce (12), and the AES-256-GCM ciphertext with its tag. The AES key is derived
from the key and the salt with HKDF-SHA256.

The associated data is the value's owner, such as its run ID, so a value that is copied
to another run cannot be decrypted there.
"""

from __future__ import annotations

import os
from base64 import b64decode, urlsafe_b64encode
from binascii import a2b_base64, b2a_base64
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from actorjobs.errors import EncryptionKeyMissing, InvalidOption

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

ENCRYPTED: Final = '{"$encrypted": "'
"""The prefix of every encrypted value.

Plaintext values never match it, because the codec writes no space after a colon.
"""

MISSING_KEY_DELAY: Final = 60.0
"""Seconds by which a worker postpones a run if it lacks the run's encryption key."""

_NO_KEY: Final = "none"
_KEY_BYTES = 32
_ID_BYTES = 4
_HEADER_BYTES = 16
_NONCE_BYTES = 12
_MAX_SALT_USES: Final = 2**28
"""The number of encryptions after which the salt, and thus the AES key, changes.

With random nonces, one AES key may encrypt at most 2**32 values (NIST SP 800-38D,
section 8.3), which a large fleet would exceed.
"""


class Keys:
    """The keys that encrypt stored payloads, results, and errors with AES-256-GCM.

    The first key encrypts, and all keys decrypt. To rotate keys, put the new key first
    and call `Runtime.rotate_keys()`. See `docs/security/encryption.md`.

    Example:
        ```python
        runtime = Runtime(encryption=Keys(os.environ["NEW_KEY"], os.environ["OLD_KEY"]))
        ```
    """

    def __init__(self, *keys: str) -> None:
        """Create a key set.

        Args:
            *keys: One or more keys, each 32 random bytes in base64. Create a key with
                `Keys.generate()` or `actorjobs keys new`. Put `"none"` before the keys
                to decrypt with them but write plaintext, while a deploy starts or stops
                encryption.

        Raises:
            InvalidOption: No key was passed, a key is malformed, or the `cryptography`
                package is not installed.
        """
        try:
            from cryptography.exceptions import InvalidTag
        except ImportError:
            raise InvalidOption(
                "Encryption requires the cryptography package. Install actorjobs[encryption]."
            ) from None
        numbered = list(enumerate(keys, 1))
        self._is_encrypting = keys[:1] != (_NO_KEY,)
        if not self._is_encrypting:
            del numbered[0]
        if not numbered:
            raise InvalidOption("Expected at least one encryption key. Generate one with `actorjobs keys new`.")
        secrets = [_decode_key(key, number) for number, key in numbered]
        self._secrets = {sha256(b"actorjobs key id" + secret).digest()[:_ID_BYTES]: secret for secret in secrets}
        self._decryption_errors = (InvalidTag, ValueError)
        self._aes = lru_cache(maxsize=4096)(self._derive)
        self._header = b""
        self._uses_left = 0

    @staticmethod
    def generate() -> str:
        """Generate a key.

        Returns:
            32 random bytes in URL-safe base64.
        """
        return urlsafe_b64encode(os.urandom(_KEY_BYTES)).decode()

    @property
    def ids(self) -> tuple[str, ...]:
        """The IDs that identify the keys in errors and reports, in key order.

        An ID is eight hexadecimal digits and reveals nothing about its key.
        """
        return tuple(key_id.hex() for key_id in self._secrets)

    def __repr__(self) -> str:
        return f"<Keys {', '.join(self.ids)}>"

    def _encrypt(self, text: str, owner: str, readable: str = "{}") -> str:
        """Encrypt text with the first key.

        Args:
            text: The plaintext.
            owner: The associated data, such as a run ID. Decryption requires the same
                value.
            readable: The text of a JSON object whose fields are stored as plaintext
                alongside the ciphertext.
        """
        if self._uses_left <= 0:
            self._header = next(iter(self._secrets)) + os.urandom(_HEADER_BYTES - _ID_BYTES)
            self._uses_left = _MAX_SALT_USES
        self._uses_left -= 1
        header = self._header
        nonce = os.urandom(_NONCE_BYTES)
        stored = header + nonce + self._aes(header).encrypt(nonce, text.encode(), owner.encode())
        suffix = "}" if readable == "{}" else f",{readable[1:]}"
        return f'{ENCRYPTED}{b2a_base64(stored, newline=False).decode()}"{suffix}'

    def _decrypt(self, stored: str, owner: str) -> str | None:
        """Decrypt a stored value.

        Args:
            stored: The output of `_encrypt()`.
            owner: The associated data that was passed to `_encrypt()`.

        Returns:
            The plaintext, `stored` unchanged if its key is missing, or `None` if the
            value is corrupt or belongs to another owner.
        """
        try:
            raw = a2b_base64(stored[len(ENCRYPTED) : stored.index('"', len(ENCRYPTED))])
            if len(raw) > _HEADER_BYTES and raw[:_ID_BYTES] not in self._secrets:
                return stored
            start = _HEADER_BYTES + _NONCE_BYTES
            header = raw[:_HEADER_BYTES]
            nonce = raw[_HEADER_BYTES:start]
            ciphertext = raw[start:]
            return self._aes(header).decrypt(nonce, ciphertext, owner.encode()).decode()
        except (*self._decryption_errors, KeyError):
            return None

    def _derive(self, header: bytes) -> AESGCM:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        derivation = HKDF(SHA256(), _KEY_BYTES, salt=header, info=b"actorjobs encryption 1")
        return AESGCM(derivation.derive(self._secrets[header[:_ID_BYTES]]))


def _decode_key(key: object, number: int) -> bytes:
    with suppress(ValueError):
        if isinstance(key, str) and len(secret := b64decode(key.strip(), b"-_", validate=True)) == _KEY_BYTES:
            return secret
    raise InvalidOption(
        f"Expected encryption key {number} to be 32 bytes in base64. Generate a key with `actorjobs keys new`."
    )


def is_encrypted(value: object) -> bool:
    """Return `True` for encrypted text. A corrupt row may hold a value of any type."""
    return isinstance(value, str) and value.startswith(ENCRYPTED)


def parse_key_id(stored: str) -> str:
    """Return the ID of the key that encrypted a value, or `""` if it is malformed."""
    with suppress(ValueError):
        return a2b_base64(stored[len(ENCRYPTED) :][:8])[:_ID_BYTES].hex()
    return ""


def missing_key_error(key_id: str) -> EncryptionKeyMissing:
    """Build the error for a value whose key this process lacks."""
    return EncryptionKeyMissing(
        f"The value is encrypted with key {key_id}, which this process does not have. "
        "Add the key to Runtime(encryption=...) or ACTORJOBS_ENCRYPTION_KEYS."
    )


def check_decrypted(*texts: str | None) -> None:
    """Raise `EncryptionKeyMissing` if any of the texts is still encrypted."""
    for text in texts:
        if text is not None and is_encrypted(text):
            raise missing_key_error(parse_key_id(text))
