"""What the scripts of a run must have in common, and the first thing in which two of them differ."""

from __future__ import annotations

import base64
import json
import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from operator import eq
from typing import Any

from shoal.errors import UserError
from shoal.job import Job
from shoal.shared_scripts.jobs import is_shared
from shoal.utils.text import printable

Terms = Mapping[str, Any]
"""A name for the user → a JSON value. They are compared in their order, as far as both scripts have them: libraries
add settings, and slow data is sampled more thinly."""

BASE_MODEL = "the base model"
"""Its value is a name and some weights. Only the weights are compared, since a copy may be in any folder."""
ROUNDING = 2**-7
"""Weights may differ by this fraction, as they do between bfloat16 and float32."""
DATA_NUMBERS = "a number in the data"
DATA_TOLERANCE = 0.05
"""They may differ by this fraction of the largest, since libraries resize images and compute features differently."""
DIGEST = "the digest of"
"""The names of the data's digests begin with this."""
TOTAL_BATCH = "the total batch"
MICRO_BATCH = "the micro-batch"
"""A friend leaves it out if dividing a batch does not change its gradient."""
GPUS = "the GPUs"
"""The number that a Trainer uses. It is not compared, but explains a difference in `TOTAL_BATCH`."""
MOST_BYTES = 1 << 24
SHOWN = 60
"""Of a longer text, so many characters from the first difference on are shown."""


def encode(terms: Terms) -> str:
    """For a job, in which a text with a slash or a colon would count as the name of a file or a callable."""
    return base64.urlsafe_b64encode(zlib.compress(json.dumps(terms).encode())).decode()


def _decode(text: object) -> Terms:
    try:
        terms = json.loads(zlib.decompressobj().decompress(base64.urlsafe_b64decode(str(text)), MOST_BYTES))
    except ValueError, zlib.error:
        terms = None
    if not isinstance(terms, dict):
        raise UserError("the host's description of its script is damaged", hint="ask for a new invitation")
    return terms


def check(job: Job, own: str | None) -> None:
    """Raise a `UserError` unless this machine can join `job`.

    Args:
        own: the encoded terms of the script that wants to join; None for `shoal join`.
    """
    if own is None:
        if is_shared(job):
            hint = "run the host's script, with this invitation in SHOAL_INVITATION"
            raise UserError("this run is shared from a script", hint=hint)
        return
    if not is_shared(job):
        raise UserError("this run is not shared from a script", hint="join it with `shoal join`")
    here = _decode(own)
    there = _decode(job.model.args.get("terms"))
    for name, values in _differences(here, there):
        problem = f"{name} differs: this script has {values[0]}, and the host's has {values[1]}"
        raise UserError(printable(problem), hint=_hint(name, here, there))


def agree(one: str, other: str) -> bool:
    """Whether these encoded terms are those of one script, whose micro-batch may have changed."""
    return all(name == MICRO_BATCH for name, _ in _differences(_decode(one), _decode(other)))


def _differences(here: Terms, there: Terms) -> Iterator[tuple[str, tuple[str, str]]]:
    for name in there:
        if name in here and name != GPUS and (values := _difference(name, here[name], there[name])) is not None:
            yield name, values


def _hint(name: str, here: Terms, there: Terms) -> str:
    if name == TOTAL_BATCH and here.get(GPUS, 1) != there.get(GPUS, 1):
        return "a Trainer multiplies its batch by the GPUs that it sees; give each process one, by CUDA_VISIBLE_DEVICES"
    if name == MICRO_BATCH:
        return "use the host's, since the loss of this script may depend on it"
    if name == DATA_NUMBERS or name.startswith(DIGEST):
        return "run the same script on the same data, and set a seed before it splits or shuffles the data"
    return "run the same script as the host, on the same data"


def _difference(name: str, own: Any, other: Any) -> tuple[str, str] | None:
    if name == BASE_MODEL and isinstance(own, list) and isinstance(other, list):
        if are_close(own[1:], other[1:]):
            return None
        return repr(own[0]), "other weights under that name" if own[:1] == other[:1] else repr(next(iter(other), None))
    if name == DATA_NUMBERS and _are_numbers(own) and _are_numbers(other) and len(own) == len(other):
        limit = DATA_TOLERANCE * max(map(abs, own), default=0.0)
        return next(((f"{a:.4g}", f"{b:.4g}") for a, b in zip(own, other, strict=True) if abs(a - b) > limit), None)
    if own == other:
        return None
    if isinstance(own, list) and isinstance(other, list) and len(json.dumps(own)) > SHOWN:
        pairs = zip([*own, None], [*other, None], strict=False)
        own, other = next(pair for pair in pairs if pair[0] != pair[1])
    if isinstance(own, str) and isinstance(other, str) and max(len(own), len(other)) > SHOWN:
        equal = sum(1 for _ in takewhile(bool, map(eq, own, other, strict=False)))
        start = max(0, equal - SHOWN // 4)
        own, other = (f"…{text[start : start + SHOWN]}…" for text in (own, other))
    return _shown(own), _shown(other)


def _shown(value: Any) -> str:
    return "none" if value is None else repr(value)


def _are_numbers(values: Any) -> bool:
    return isinstance(values, list) and all(isinstance(value, int | float) for value in values)


def are_close(own: Sequence[Any], other: Sequence[Any]) -> bool:
    """Whether two samples of weights are equal up to their precisions."""
    if len(own) != len(other) or not _are_numbers(other):
        return False
    return all(math.isclose(a, b, rel_tol=ROUNDING, abs_tol=1e-6) for a, b in zip(own, other, strict=True))
