"""Keeps the released name of a renamed attribute working."""

from __future__ import annotations

from typing import Any


def attribute_alias(name: str) -> Any:
    """A property that reads and writes the attribute `name`."""

    def read(instance: object) -> Any:
        return getattr(instance, name)

    def write(instance: object, value: object) -> None:
        setattr(instance, name, value)

    return property(read, write, doc=f"Alias of `{name}`.")
