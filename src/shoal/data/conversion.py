"""Writes records, such as those of a ``datasets.Dataset``, to files that the readers of data understand.

    NAME.jsonl      the fields that JSON can hold, and a stand-in for each image, recording or video
    NAME/           if the records have an image and a class: a numbered folder of images for each class

Images have no ``NAME.jsonl`` beside them unless their records also have text. Records are streamed, so they need not
fit into memory.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import Any

from shoal.data import attachments
from shoal.data.content import plain, words_in
from shoal.data.formats.values import is_image, json_value
from shoal.data.records.files import FIRST
from shoal.data.tasks import fields, labels
from shoal.data.tasks.image_folders import CLASS_NAMES, FORMATS
from shoal.errors import Notice, UserError
from shoal.utils.system import rename

Record = Mapping[str, Any]
ClassNames = Mapping[str, Sequence[str]]
"""Field → the names of the classes that it holds as numbers."""

_RECORDS = "records.jsonl"
_IMAGES = "images"
_NOT_TEXT = {"path", "file", "filename", "url", "id"}
"""Words in the names of fields that only identify an image."""
_PNG_MODES = ("1", "L", "LA", "P", "I;16", "RGB", "RGBA")


@dataclass(frozen=True, slots=True, kw_only=True)
class Converted:
    """Files that still lie in a temporary folder. `digest` is a hash of their content."""

    records: Path | None
    images: Path | None
    digest: str

    def move_to(self, stem: Path) -> Path:
        """Give the files their names, and return what `find` returns."""
        if self.records is not None:
            rename(self.records, _records_of(stem))
        if self.images is None:
            return _records_of(stem)
        try:
            self.images.rename(stem)
        except OSError:
            if not stem.is_dir():  # otherwise the same images have been written before
                raise
        return stem


def find(stem: Path) -> Path | None:
    """The folder of images, or else the file of records, that has been moved to `stem`."""
    return next((path for path in (stem, _records_of(stem)) if path.exists()), None)


def is_converted_folder(path: Path) -> bool:
    """Whether `path` is a folder of images that `convert` has written."""
    return os.path.isfile(path / CLASS_NAMES)


def texts_beside(path: Path) -> Path | None:
    """The file with the other fields of converted images, if they have text."""
    return _records_of(path) if is_converted_folder(path) and _records_of(path).is_file() else None


def _records_of(stem: Path) -> Path:
    return stem.parent / f"{stem.name}.jsonl"


def class_field(names: Iterable[str], classes: ClassNames, given: Sequence[str] = ()) -> str | None:
    """Which of the fields `names` holds the class of an image; None if that is not clear.

    Args:
        given: ``data.fields``, which end with it.
    """
    by_plain_name = {plain(name): name for name in names}
    if given:
        return by_plain_name.get(plain(given[-1]))
    usual = [by_plain_name[name] for name in fields.LABELS if name in by_plain_name]
    return next(iter(usual), next(iter(classes)) if len(classes) == 1 else None)


def read_file(path: str) -> bytes:
    """The content of a local file or of a URL, as in an ``Image`` column."""
    if "://" not in path:
        return Path(path).read_bytes()
    import fsspec

    opened: Any = fsspec.open(path, "rb")
    with opened as file:
        return file.read()


def convert(
    records: Iterable[Record],
    folder: Path,
    *,
    key: str,
    classes: ClassNames,
    images: Sequence[str] = (),
    given_fields: Sequence[str] = (),
    read: Callable[[str], bytes] = read_file,
) -> Converted:
    """Write `records` into the empty `folder`. Fields that cannot be stored are left out, with a `Notice`.

    Args:
        key: names the data in messages.
        images: the fields that hold an image as ``{"bytes": …, "path": …}``. Pillow's images are recognised.
        given_fields: ``data.fields``, which select the image and its class.
        read: returns the content of an image that has only a path.

    Raises:
        UserError: there are no records, nothing of them can be stored, or their images have no classes.
        OSError: a file cannot be read or written.
    """
    rest = iter(records)
    first = list(islice(rest, FIRST))
    if not first:
        raise UserError("there are no records", key=key)
    names = list(dict.fromkeys(name for record in first for name in record))
    images = [name for name in names if name in images or any(is_image(record.get(name)) for record in first)]
    label = class_field(names, classes, given_fields) if images else None
    if label is not None and any(isinstance(record.get(label), list | Mapping) for record in first):
        label = None
    has_text = _has_text(first, ignored=[*images, *classes, label])
    if images and label is None and not has_text:
        listed = ", ".join(json.dumps(name, ensure_ascii=False)[:40] for name in names[:20])
        hint = 'call it "label", or for a dataset on the Hub set data.fields to the image and its class'
        raise UserError(f"it has {listed}, and it is not clear which is the class of an image", key=key, hint=hint)
    image_writer = None
    if label is not None:
        image = next((name for name in given_fields if name in images), images[0])
        image_writer = _ImageWriter(folder / _IMAGES, image=image, label=label, names=classes.get(label), read=read)
    encoder = _Encoder(images)
    has_records = has_text or image_writer is None
    digest = hashlib.sha256()
    with (folder / _RECORDS).open("wb") as file:
        for number, record in enumerate(chain(first, rest), 1):
            if has_records:
                line = encoder.line(record)
                file.write(line)
                digest.update(line)
            if image_writer is not None:
                try:
                    digest.update(image_writer.add(number, record))
                except ValueError as error:
                    raise UserError(f"record {number} {error}", key=key) from None
    if has_records:
        encoder.finish(key)
    if image_writer is not None:
        image_writer.finish(key)
    return Converted(
        records=folder / _RECORDS if has_records else None,
        images=None if image_writer is None else folder / _IMAGES,
        digest=digest.hexdigest(),
    )


def _has_text(records: Sequence[Record], *, ignored: Sequence[str | None]) -> bool:
    """Whether a field holds words or messages."""
    nested = [name for record in records for name, value in record.items() if _is_conversation(value)]
    names = [*fields.text_fields(records), *nested]
    return any(name not in ignored and not words_in(str(name)) & _NOT_TEXT for name in names)


def _is_conversation(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], Mapping)


class _Encoder:
    """Turns records into JSON lines, and remembers the fields that it has had to leave out.

    Args:
        images: the fields of images, which are never encoded.
    """

    def __init__(self, images: Sequence[str]) -> None:
        self._images = images
        self._left_out = dict[str, str]()
        self._has_content = False

    def line(self, record: Record) -> bytes:
        values = json_value({**record, **{name: _stand_in(record.get(name)) for name in self._images}})
        try:
            text = json.dumps(values)
        except TypeError:
            text = json.dumps(self._storable(values))
        self._has_content |= text != "{}"
        return f"{text}\n".encode()

    def _storable(self, record: Record) -> dict[str, Any]:
        kept = {}
        for name, value in record.items():
            try:
                json.dumps({name: value})
            except TypeError:
                self._left_out[name] = type(value).__name__
            else:
                kept[name] = value
        return kept

    def finish(self, key: str) -> None:
        listed = ", ".join(f"{name!r} ({kind})" for name, kind in self._left_out.items())
        if not self._has_content:
            hint = "give text, or images with a class"
            raise UserError(f"no field can be stored as JSON: {listed}", key=key, hint=hint)
        if self._left_out:
            warnings.warn(f"{key}: left out the fields that cannot be stored as JSON: {listed}", Notice, stacklevel=2)


def _stand_in(image: Any) -> dict[str, str] | None:
    is_there = any(image.values()) if isinstance(image, Mapping) else is_image(image)
    return attachments.stand_in(attachments.IMAGE) if is_there else None


class _ImageWriter:
    """Writes each record's image into the folder of its class.

    The folders are numbered, because the name of a class, such as "T-shirt / top", may not be that of a folder.

    Args:
        image, label: the fields.
        names: of the classes, if the field `label` holds their numbers.
    """

    def __init__(
        self, root: Path, *, image: str, label: str, names: Sequence[str] | None, read: Callable[[str], bytes]
    ) -> None:
        self._root = root
        self._image = image
        self._label = label
        self._names = names
        self._read = read
        self._folders = dict[str, Path]()
        self._incomplete = 0

    def add(self, number: int, record: Record) -> bytes:
        """Returns a hash of the image and its class. Raises `ValueError` with the rest of a sentence on the record."""
        name = self._class_of(record.get(self._label))
        content = self._content_of(record.get(self._image)) if name else None
        if content is None:
            self._incomplete += 1
            return b""
        if name not in self._folders:
            self._folders[name] = self._root / str(len(self._folders))
            self._folders[name].mkdir(parents=True)
        (self._folders[name] / f"{number:07}{_suffix_of(content)}").write_bytes(content)
        return hashlib.sha256(json.dumps(name).encode() + content).digest()

    def _class_of(self, label: Any) -> str:
        """Empty if the record has none. The `datasets` library marks that with -1."""
        label = label.tolist() if hasattr(label, "tolist") else label
        if label is None or label != label:
            return ""
        if self._names is not None and isinstance(label, int):
            return self._names[label] if 0 <= label < len(self._names) else ""
        return label if self._names is not None and label in self._names else labels.name_of(label)

    def _content_of(self, image: Any) -> bytes | None:
        if not isinstance(image, Mapping):
            return _as_png(image) if is_image(image) else None
        if image.get("bytes") is None and image.get("path"):
            return self._read(image["path"])
        return image.get("bytes")

    def finish(self, key: str) -> None:
        if not self._folders:
            raise UserError(f'no record has both an image in "{self._image}" and a class in "{self._label}"', key=key)
        names = {folder.name: name for name, folder in self._folders.items()}
        (self._root / CLASS_NAMES).write_text(json.dumps(names), encoding="utf-8")
        if self._incomplete:
            text = f"left out the records that lack an image or a class: {self._incomplete:,}"
            warnings.warn(f"{key}: {text}", Notice, stacklevel=2)


def _as_png(image: Any) -> bytes:
    from PIL import ImageOps

    upright: Any = ImageOps.exif_transpose(image)
    buffer = io.BytesIO()
    (upright if upright.mode in _PNG_MODES else upright.convert("RGB")).save(buffer, "PNG", compress_level=1)
    return buffer.getvalue()


def _suffix_of(content: bytes) -> str:
    """A damaged image gets any suffix, so that the reader of images reports it."""
    from PIL import Image

    with suppress(Exception):  # each format's decoder raises its own
        kind = Image.open(io.BytesIO(content), formats=[*dict.fromkeys(FORMATS.values())]).format
        return next(suffix for suffix, name in FORMATS.items() if name == kind)
    return ".png"
