"""Records in memory and on the Hub as Shoal 0.4 and earlier wrote them, so that their runs find their data again.

Nothing here may change. A copy is named after its content, and has Arrow's nulls and the numbers of classes.
"""

from __future__ import annotations

import datetime
import decimal
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from shoal.data import tables


def rows_of(data: Any) -> Iterable[Any]:
    """As `shoal.data.tables.rows_of`."""
    if hasattr(data, "iterrows"):
        return _frame_rows(data)
    for column in tables.image_columns(data):
        data = data.with_format(None).cast_column(column, type(data.features[column])(decode=False))
    return data


def hub_rows(stream: Any) -> Iterator[dict[str, Any]]:
    """With the names of their classes instead of the numbers."""
    classes = tables.class_names(stream)
    if any(getattr(feature, "decode", False) for feature in (stream.features or {}).values()):
        stream = stream.decode(False)
    for record in stream:
        named = dict(record)
        for field, names in classes.items():
            if isinstance(number := record.get(field), int):
                named[field] = names[number] if 0 <= number < len(names) else None
        yield named


def encodable(value: Any) -> Any:
    """The `default` of `json.dumps`."""
    if type(value).__name__ in ("NaTType", "NAType"):
        return None
    if isinstance(value, datetime.date | datetime.time | datetime.timedelta | decimal.Decimal | uuid.UUID | Path):
        return str(value)
    if not hasattr(value, "tolist"):
        raise TypeError(f"it holds a {type(value).__name__}")
    return value.tolist()


def _frame_rows(table: Any) -> list[dict[str, Any]]:
    rows = table.to_dict("records")
    for name, column in table.select_dtypes("float").items():
        if column.isna().any() and (column.dropna() % 1 == 0).all():
            for row, is_missing in zip(rows, column.isna(), strict=True):
                row[name] = None if is_missing else int(row[name])
    return rows
