"""Weights from a file into any ``nn.Module``, by the names of its state_dict; all that does not fit is listed."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal.errors import UserError
from shoal.models import partial, weight_files
from shoal.models.weight_files import Source
from shoal.utils.tensors import fill

WRAPPED = ("module.", "_orig_mod.")
"""What torch's own wrappers put before all names."""
TABLES = ("state_dict", "model_state_dict", "model")
"""Where training programs put the weights in a larger dictionary."""
SHOWN = 5
PIECE, PIECES = 1 << 16, 256
"""Bytes that `digests` reads at a time, and how often in a large file."""


def load_into(model: nn.Module, file: Path, *, fresh: Sequence[str] = ()) -> None:
    """Write the weights in `file` into `model`, one tensor at a time.

    Of a tied parameter one name is enough. Nothing of the file is executed.

    Args:
        fresh: patterns of names that stay as they are.

    Raises:
        UserError: the file cannot be read, or its names or shapes are not the model's.
    """
    found, mine = sources(file), _by_name(model)
    here = {id(tensor) for name, tensor in mine.items() if name in found}
    missing = [name for name, tensor in mine.items() if id(tensor) not in here]
    extra = [name for name in found if name not in mine]
    unlike = {
        name: (tuple(found[name].shape), tuple(tensor.shape))
        for name, tensor in mine.items()
        if name in found and found[name].shape != tensor.shape
    }
    check(missing, extra, unlike, key="model.weights", value=str(file), fresh=fresh)
    with torch.no_grad():
        for name, value in found.items():
            if name in mine and not _is_fresh(name, fresh):
                fill(mine[name], weight_files.read(value))


def sources(file: Path) -> Mapping[str, Source]:
    """The tensors in a file of safetensors, or of ``torch.save``, unread.

    Raises:
        UserError: it is neither, or has something else in it.
    """
    try:
        held: Any = weight_files.index(file)
    except OSError as error:
        hint = "the path is relative to the job's folder"
        raise UserError("cannot be read", key="model.weights", value=str(file), hint=hint) from error
    except (RuntimeError, ValueError, EOFError) as error:
        raise UserError("damaged, or no file of weights", key="model.weights", value=str(file)) from error
    except Exception as error:  # pickle's own, which torch imports under a name of its own
        problem, hint = "it holds more than tensors", "save model.state_dict() alone, best as safetensors"
        raise UserError(problem, key="model.weights", value=str(file), hint=hint) from error
    for table in TABLES:
        held = held[table] if isinstance(held, dict) and isinstance(held.get(table), dict) else held
    if not isinstance(held, dict) or not held or not all(isinstance(t, Source) for t in held.values()):
        hint = "save model.state_dict() alone"
        raise UserError("it holds something else than a state_dict", key="model.weights", value=str(file), hint=hint)
    for prefix in WRAPPED:
        if all(name.startswith(prefix) for name in held):
            held = {name.removeprefix(prefix): tensor for name, tensor in held.items()}
    return held


def digests(path: Path) -> dict[str, str]:
    """A digest of each file of weights that `path` names, or has in it. Of large ones a few thousandths are read, which
    training would have changed."""
    if (known := partial.if_partial(path)) is not None:
        return known.digests
    files = [path] if path.is_file() else [*path.glob("*.safetensors")] or [*path.glob("*.bin")]
    found = dict[str, str]()
    for file in sorted(files):
        size = file.stat().st_size
        digest = hashlib.sha256(str(size).encode())
        with file.open("rb") as content:
            for at in range(0, size, max(PIECE, size // PIECES)):
                content.seek(at)
                digest.update(content.read(PIECE))
        found[file.name] = digest.hexdigest()[:16]
    return found


def check(
    missing: Iterable[str],
    extra: Iterable[str],
    unlike: Mapping[str, tuple[Sequence[int], Sequence[int]]],
    *,
    key: str,
    value: str,
    fresh: Sequence[str] = (),
) -> None:
    """Refuse weights that are not the model's.

    Args:
        unlike: name → its shape in the file, and in the model.
        fresh: patterns of names that need not fit.

    Raises:
        UserError: lists what is missing, what is there in vain, and what has another shape.
    """
    wrong = {name: sizes for name, sizes in unlike.items() if not _is_fresh(name, fresh)}
    said = [
        _told("lack", sorted(name for name in missing if not _is_fresh(name, fresh))),
        _told("have in vain", sorted(name for name in extra if not _is_fresh(name, fresh))),
        _told("have in another shape", [f"{n} ({(*a,)}, here {(*b,)})" for n, (a, b) in sorted(wrong.items())]),
    ]
    if any(said):
        hint = "write the model.args that they were trained with, or name in model.fresh what is to begin anew"
        raise UserError(f"these weights {'; they '.join(filter(None, said))}", key=key, value=value, hint=hint)


def _told(what: str, names: Collection[str]) -> str:
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    return f"{what} {', '.join([*names][:SHOWN])}{more}" if names else ""


def _is_fresh(name: str, fresh: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in fresh)


def _by_name(model: nn.Module) -> dict[str, Tensor]:
    """Parameters and persistent buffers, tied ones under all their names."""
    return {name: held for name, held in model.state_dict(keep_vars=True).items() if isinstance(held, Tensor)}
