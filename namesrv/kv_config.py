"""Key-value settings (codes 100-102, 219), the only state that a name server keeps on disk.

`KVConfig` is the table and `KVFile` persists it. A change is acknowledged once it is durable: the file is written under
a temporary name, synced and renamed, and its directory is synced, so a crash leaves either the old or the new file. The
format is RocketMQ's `kvConfig.json`, `{"configTable":{namespace:{key:value}}}`.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from trimq.platform import sync_file
from trimq.typed_text import decode
from trimq.typed_values import UNDECODED

__all__ = ["ORDER_TOPIC_CONFIG", "KVConfig", "KVFile", "KVFull", "KVStore"]

ORDER_TOPIC_CONFIG = "ORDER_TOPIC_CONFIG"
"""Namespace of order configurations: topic -> `broker-a:4;broker-b:4`."""

BYTES_MAX = 4 * 1024 * 1024
"""Maximum total length of all names and values. Every change rewrites the whole table."""


class KVFull(Exception):
    """The table would exceed `BYTES_MAX`."""


class KVStore(Protocol):
    """Persistent storage for the table."""

    async def load(self) -> bytes | None:
        """Return the last saved data, or None if there is none. Raises `OSError`."""
        ...

    async def save(self, data: bytes) -> None:
        """Durably store `data`. On `OSError`, the previous content remains valid."""
        ...


class KVConfig:
    """namespace -> key -> value."""

    def __init__(self, table: dict[str, dict[str, str]] | None = None) -> None:
        self._table = table or {}
        self._size = sum(
            len(namespace) + sum(len(k) + len(v) for k, v in kvs.items()) for namespace, kvs in self._table.items()
        )

    @classmethod
    def decode(cls, data: bytes) -> KVConfig:
        """Parse a file's content, which may have been edited by hand. Raises `ValueError` if it is invalid."""
        text = decode(data)
        if UNDECODED.search(text):
            raise ValueError("the file's character encoding is unknown: save it as UTF-8")
        try:
            stored = msgspec.json.decode(text, type=dict[str, dict[str, dict[str, str]]])
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(str(error)) from error
        return cls(stored.get("configTable", {}))

    def encode(self) -> bytes:
        return json.dumps({"configTable": self._table}, indent=1, sort_keys=True, ensure_ascii=False).encode(
            "utf-8", "surrogatepass"
        )

    def get(self, namespace: str, key: str) -> str | None:
        return self._table.get(namespace, {}).get(key)

    def namespace(self, namespace: str) -> dict[str, str] | None:
        """Return a copy of a namespace's keys and values, or None if it has none."""
        kvs = self._table.get(namespace)
        return dict(kvs) if kvs else None

    def changed(self, namespace: str, key: str, value: str | None) -> KVConfig:
        """Return a new table with `key` set, or removed if `value` is None. Raises `KVFull`."""
        table = {name: dict(kvs) for name, kvs in self._table.items()}
        if value is None:
            table.get(namespace, {}).pop(key, None)
            if not table.get(namespace, True):
                del table[namespace]
        else:
            table.setdefault(namespace, {})[key] = value
        changed = KVConfig(table)
        if changed._size > BYTES_MAX:
            raise KVFull(f"key-value settings are limited to {BYTES_MAX} characters in total")
        return changed


class KVFile:
    """A `KVStore` in a local file. Its I/O runs in a thread."""

    def __init__(self, path: Path) -> None:
        self._path = path

    async def load(self) -> bytes | None:
        try:
            return await trio.to_thread.run_sync(self._path.read_bytes)
        except FileNotFoundError:
            return None

    async def save(self, data: bytes) -> None:
        await trio.to_thread.run_sync(self._save, data)

    def _save(self, data: bytes) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        temporary = self._path.with_name(self._path.name + ".new")
        with temporary.open("wb") as file:
            file.write(data)
            file.flush()
            sync_file(file.fileno())
        temporary.replace(self._path)
        directory = os.open(self._path.parent, os.O_RDONLY)
        try:
            sync_file(directory)
        finally:
            os.close(directory)
