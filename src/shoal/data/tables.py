"""The records in a ``DataFrame`` of pandas or a dataset of `datasets`, with the values that were put into it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from shoal.data.formats.column_types import Decoder, record_decoder, value_decoder
from shoal.data.formats.columnar import ROWS
from shoal.data.formats.separated import distinct
from shoal.data.formats.values import is_image, json_value


def rows_of(data: Any) -> Iterable[Any]:
    """The records of a table or dataset, or else `data` itself. Columns of images hold their files."""
    if hasattr(data, "iterrows"):
        return _of_frame(data)
    if isinstance(data, Mapping) or not any(kind.__module__.startswith("datasets.") for kind in type(data).__mro__):
        return data
    if hasattr(data, "select"):
        return _of_dataset(data)
    return _of_stream(data) if hasattr(data, "decode") else data  # which is a single column


def class_names(dataset: Any) -> dict[str, Sequence[str]]:
    """The names of the classes in each ``ClassLabel`` column of a ``datasets.Dataset``."""
    return {column: feature.names for column, feature in _features(dataset).items() if hasattr(feature, "names")}


def image_columns(dataset: Any) -> list[str]:
    """The ``Image`` columns of a ``datasets.Dataset``."""
    return [column for column, feature in _features(dataset).items() if type(feature).__name__ == "Image"]


def _features(dataset: Any) -> Mapping[str, Any]:
    features = getattr(dataset, "features", None)
    return features if isinstance(features, Mapping) else {}


def _of_dataset(dataset: Any) -> Iterator[dict[str, Any]]:
    """Arrow's rows need no library to decode a recording. A transform is applied, unless it may be for the images."""
    images = image_columns(dataset)
    decode = record_decoder(dataset.features.arrow_schema, unchanged=images)
    how = dataset.format
    if how["type"] == "custom" and not images:
        return map(decode, dataset)
    columns = None if how["output_all_columns"] or images else how["columns"]
    batches = dataset.with_format("arrow", columns=columns).iter(ROWS)
    return (decode(row) for batch in batches for row in batch.to_pylist())


def _of_stream(stream: Any) -> Iterator[dict[str, Any]]:
    """After ``map``, a stream no longer knows its features, but its rows still come from Arrow."""
    stream = stream.with_format(None)
    if not stream.features:
        return ({name: _from_arrow(value) for name, value in row.items()} for row in stream)
    decode = record_decoder(stream.features.arrow_schema, unchanged=image_columns(stream))
    return map(decode, stream.decode(False))


def _from_arrow(value: Any) -> Any:
    return value if is_image(value) else json_value(value, from_arrow=True)


def _of_frame(frame: Any) -> Iterator[dict[str, Any]]:
    """An index with a name is a column."""
    if named := [name for name in frame.index.names if name is not None and name not in frame.columns]:
        frame = frame.reset_index(named)
    names = distinct([str(name) for name in frame.columns])
    columns = [_cells(column) for _, column in frame.items()]
    return (dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True))


def _cells(column: Any) -> Iterator[Any]:
    decode: Decoder | None = None

    if hasattr(column.dtype, "pyarrow_dtype"):
        decode = value_decoder(column.dtype.pyarrow_dtype)
    elif column.dtype.kind == "f":
        decode = partial(json_value, from_arrow=True)
    for cell, is_missing in zip(column.array, column.isna(), strict=True):
        if is_missing:
            yield None
        else:
            yield cell if decode is None else decode(cell)
