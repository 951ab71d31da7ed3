"""Recognises images, audio, video and other files in a record, by the name of a field or by its value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from shoal.data.accounting import is_empty
from shoal.data.content import words_in

IMAGE, AUDIO, VIDEO, FILE = "image", "audio", "video", "file"
DESCRIPTIONS = {IMAGE: "an image", AUDIO: "audio", VIDEO: "a video", FILE: "a file"}
PLACEHOLDER = re.compile(r"<(?:image|audio|video)>\n?")
"""Stands for an attachment in the text of a message."""

_KINDS = {
    **dict.fromkeys(("image", "img", "picture", "photo", "screenshot", "pixel"), IMAGE),
    **dict.fromkeys(("audio", "wav"), AUDIO),
    "video": VIDEO,
    **dict.fromkeys(("attachment", "media"), FILE),
}
_LOCATIONS = {"url", "uri", "link", "src", "path", "file", "filename", "filepath", "name"}
_QUALIFIERS = {*_LOCATIONS, "input", "decoded", "byte", "base", "b", "data", "value", "list"}
"""Words that may accompany a kind in a name. In ``image_id`` or ``image_caption``, the field holds something else."""
_SUFFIXES = {
    **dict.fromkeys(("png", "jpg", "jpeg", "webp", "gif", "bmp", "tif", "tiff"), IMAGE),
    **dict.fromkeys(("wav", "mp3", "flac", "ogg", "opus", "m4a"), AUDIO),
    **dict.fromkeys(("mp4", "mov", "avi", "mkv", "webm"), VIDEO),
}
_SIGNATURES = {
    IMAGE: re.compile(rb"\x89PNG|\xff\xd8\xff|GIF8|RIFF....WEBP|II\*\0|MM\0\*", re.DOTALL),
    AUDIO: re.compile(rb"RIFF....WAVE|ID3|fLaC|OggS", re.DOTALL),
    VIDEO: re.compile(rb"....ftyp|RIFF....AVI|\x1aE\xdf\xa3", re.DOTALL),
}
_DATA_URL = re.compile(r"data:(image|audio|video)/")


def stand_in(kind: str) -> dict[str, str]:
    """What a record holds in the place of an attachment that is not stored. It has the form of a content part."""
    return {"type": kind}


def in_field(name: str, value: Any) -> str | None:
    """The kind of attachment that a field or a key holds, if any."""
    if not isinstance(value, str | bytes | list | Mapping) or is_empty(value):
        return None
    if isinstance(value, list):
        first = next((item for item in value if not is_empty(item)), None)
        return kind_named(name) if isinstance(first, int | float) else in_field(name, first)
    if isinstance(value, Mapping) and all(map(is_empty, value.values())):
        return None
    return _in_value(value, is_location=_words(name) <= _LOCATIONS) or kind_named(name)


@lru_cache(maxsize=1024)
def kind_named(name: str) -> str | None:
    """The kind in a name such as ``images``, ``audio_path`` or ``input_image``."""
    words = _words(name) - _QUALIFIERS
    return _KINDS.get(min(words)) if len(words) == 1 else None


def is_link(name: str) -> bool:
    return not _words(name).isdisjoint(("url", "link"))


def in_bytes(content: bytes) -> str | None:
    """The kind of a file, by its first bytes."""
    return next((kind for kind, signature in _SIGNATURES.items() if signature.match(content)), None)


@lru_cache(maxsize=1024)
def _words(name: str) -> frozenset[str]:
    return frozenset(word.removesuffix("s") for word in words_in(name))


def _in_value(value: Any, *, is_location: bool) -> str | None:
    if isinstance(value, bytes):
        return in_bytes(value)
    if isinstance(value, str):
        if match := _DATA_URL.match(value):
            return match[1]
        return _SUFFIXES.get(value[-5:].rpartition(".")[2].lower()) if is_location and "." in value[-5:] else None
    if not isinstance(value, Mapping):
        return None
    if "array" in value and "sampling_rate" in value:
        return AUDIO
    if len(value) == 1 and isinstance(kind := value.get("type"), str) and kind in DESCRIPTIONS:
        return kind
    if not value.keys() <= {"bytes", "path"}:
        return None
    return _in_value(value.get("bytes"), is_location=False) or _in_value(value.get("path"), is_location=True)
