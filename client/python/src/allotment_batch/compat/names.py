"""A mapping with case-insensitive keys, as ads and submit descriptions have."""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from typing import TypeVar

V = TypeVar("V")


class Names(MutableMapping[str, V]):
    """Keeps the order and the first spelling of its keys."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[str, V]] = {}

    def _fold(self, name: str) -> str:
        return name.lower()

    def _key(self, name: str) -> str:
        if not isinstance(name, str) or self._fold(name) not in self._entries:
            raise KeyError(name)
        return self._fold(name)

    def __getitem__(self, name: str) -> V:
        return self._entries[self._key(name)][1]

    def __setitem__(self, name: str, value: V) -> None:
        spelling, _ = self._entries.get(self._fold(name), (name, None))
        self._entries[self._fold(name)] = (spelling, value)

    def __delitem__(self, name: str) -> None:
        del self._entries[self._key(name)]

    def __iter__(self) -> Iterator[str]:
        return iter([spelling for spelling, _ in self._entries.values()])

    def __len__(self) -> int:
        return len(self._entries)
