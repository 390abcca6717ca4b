"""Keep processes without a key from writing plaintext into an encrypted namespace.

A process records that the namespace is encrypted before it stores encrypted work. Merely
having a key records nothing, so an operator's command cannot lock out a plaintext deployment.

The check applies where work enters the store and where an attempt starts, rather than in
`Cipher.encrypt`. Refusing the result of a running attempt would repeat its effects, and
operators must be able to move values that are already stored as plaintext.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import suppress

from sqlalchemy import Connection, delete, func, insert, select

from actorjobs._codec.encryption import ENCRYPTED
from actorjobs._model.run import new_id
from actorjobs._store.schema.tables import encryption, runs
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.sql.database import Database
from actorjobs._support.clock import Clock
from actorjobs.errors import EncryptionKeyMissing, StoreUnavailable

CACHE_SECONDS = 10.0
"""The time for which a process relies on what it has read about the namespace."""

MAX_SAMPLED_RUNS = 1000


class EncryptionGuard:
    """The record that a namespace is encrypted, as this process last read it.

    Before storing values of some jobs, call `refresh` or `refresh_in`, and then `check`
    or `refuses`. Only the first two use the database, and only if the cache has expired.
    """

    def __init__(self, database: Database, namespace: str, clock: Clock, cipher: Cipher) -> None:
        self._database = database
        self._namespace = namespace
        self._clock = clock
        self._cipher = cipher
        self._is_recorded = False
        self._read_at = -math.inf

    async def open(self) -> None:
        """Read the record, and add it if an earlier release has encrypted the namespace."""
        await self._database.read(self._read)
        if self._must_record and await self._database.read(self._has_ciphertext):
            with suppress(StoreUnavailable):  # The database user may be read-only.
                await self.record()

    def needs_refresh(self, jobs: Collection[str]) -> bool:
        """Return whether the record must be read or written before storing values of these jobs."""
        is_expired = self._clock.monotonic() - self._read_at >= CACHE_SECONDS
        return (is_expired or self._must_record) and any(map(self._cipher.covers, jobs))

    async def refresh(self, jobs: Collection[str]) -> None:
        """Do the work of `refresh_in`, outside a transaction."""
        if self.needs_refresh(jobs):
            await self._database.read(self._read)
            if self._must_record:
                await self.record()

    def refresh_in(self, connection: Connection, jobs: Collection[str]) -> None:
        """Read the record if necessary, and add it if this process encrypts any of the jobs."""
        if self.needs_refresh(jobs):
            self._read(connection)
            if self._must_record:  # The transaction may roll back, so the next call reads the record again.
                self._insert(connection)

    def refuses(self, *jobs: str) -> bool:
        """Return whether this process lacks a key that the values of any of the jobs require."""
        return self._is_recorded and self._cipher.keys is None and any(map(self._cipher.covers, jobs))

    def check(self, *jobs: str) -> None:
        """Raise `EncryptionKeyMissing` if `refuses` applies."""
        if self.refuses(*jobs):
            raise EncryptionKeyMissing(
                f"Namespace {self._namespace!r} is encrypted, but this process has no encryption key, so it would "
                f"store the data of job {min(filter(self._cipher.covers, jobs))!r} as plaintext. Set "
                "ACTORJOBS_ENCRYPTION_KEYS or Runtime(encryption=...), or register the job with encrypt=False. "
                "To stop encrypting, run `actorjobs keys rotate --decrypt` with the key."
            )

    def check_in(self, connection: Connection, jobs: Collection[str]) -> None:
        """Call `refresh_in`, and then `check`."""
        self.refresh_in(connection, jobs)
        self.check(*jobs)

    async def record(self) -> None:
        """Record that the namespace is encrypted."""

        def work(connection: Connection) -> None:
            if not self._has_record(connection):
                self._insert(connection)

        await self._database.write(work)
        self._is_recorded = True

    async def clear(self) -> None:
        """Let processes without a key write to the namespace again."""
        statement = delete(encryption).where(encryption.c.namespace == self._namespace)
        await self._database.write(lambda connection: connection.execute(statement).rowcount)
        self._is_recorded = False

    @property
    def _must_record(self) -> bool:
        return self._cipher.is_encrypting and not self._is_recorded

    def _read(self, connection: Connection) -> None:
        started_at = self._clock.monotonic()
        self._is_recorded = self._has_record(connection)
        self._read_at = started_at

    def _has_record(self, connection: Connection) -> bool:
        query = select(encryption.c.id).where(encryption.c.namespace == self._namespace)
        return bool(connection.execute(query).all())

    def _insert(self, connection: Connection) -> None:
        connection.execute(insert(encryption).values(namespace=self._namespace, id=new_id()))

    def _has_ciphertext(self, connection: Connection) -> bool:
        """Return whether any of the database's newest runs is encrypted and in this namespace."""
        prefix = func.substr(runs.c.payload, 1, len(ENCRYPTED))
        newest = select(runs.c.namespace, prefix).order_by(runs.c.id.desc()).limit(MAX_SAMPLED_RUNS)
        return (self._namespace, ENCRYPTED) in map(tuple, connection.execute(newest).all())
