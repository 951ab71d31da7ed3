"""Load a checkpoint into any ``nn.Module`` by state_dict name, reporting all mismatches in one error."""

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
from shoal.tensors.storage import fill

WRAPPED = ("module.", "_orig_mod.")
"""Name prefixes added by DDP and ``torch.compile``."""
TABLES = ("state_dict", "model_state_dict", "model")
"""Keys under which training scripts commonly nest the state_dict."""
SHOWN = 5
PIECE, PIECES = 1 << 16, 256
"""Bytes per sample and samples per large file in `digests`."""


def load_into(model: nn.Module, file: Path, *, fresh: Sequence[str] = ()) -> None:
    """Write the weights in `file` into `model`, one tensor at a time.

    A tied parameter needs only one of its names. No code in the file is executed.

    Args:
        fresh: name patterns of tensors that keep their current values.

    Raises:
        UserError: the file cannot be read, or its names or shapes do not match the model.
    """
    found, mine = sources(file), _by_name(model)
    here = {id(tensor) for name, tensor in mine.items() if name in found}
    missing = [name for name, tensor in mine.items() if id(tensor) not in here]
    extra = [name for name in found if name not in mine]
    mismatched = {
        name: (tuple(found[name].shape), tuple(tensor.shape))
        for name, tensor in mine.items()
        if name in found and found[name].shape != tensor.shape
    }
    check(missing, extra, mismatched, key="model.weights", value=str(file), fresh=fresh)
    with torch.no_grad():
        for name, value in found.items():
            if name in mine and not is_fresh(name, fresh):
                fill(mine[name], weight_files.read(value))


def sources(file: Path) -> Mapping[str, Source]:
    """The tensors in a safetensors or ``torch.save`` file, unread.

    Raises:
        UserError: the file has another format, or holds something other than a state_dict.
    """
    try:
        held: Any = weight_files.index(file)
    except OSError as error:
        hint = "the path is relative to the job's folder"
        raise UserError("cannot be read", key="model.weights", value=str(file), hint=hint) from error
    except (RuntimeError, ValueError, EOFError) as error:
        raise UserError("damaged, or not a weights file", key="model.weights", value=str(file)) from error
    except Exception as error:  # UnpicklingError, which torch imports under another name
        problem, hint = "it holds more than tensors", "save only model.state_dict(), preferably as safetensors"
        raise UserError(problem, key="model.weights", value=str(file), hint=hint) from error
    for table in TABLES:
        held = held[table] if isinstance(held, dict) and isinstance(held.get(table), dict) else held
    if not isinstance(held, dict) or not held or not all(isinstance(t, Source) for t in held.values()):
        hint = "save only model.state_dict()"
        raise UserError("it does not hold a state_dict", key="model.weights", value=str(file), hint=hint)
    for prefix in WRAPPED:
        if all(name.startswith(prefix) for name in held):
            held = {name.removeprefix(prefix): tensor for name, tensor in held.items()}
    return held


def digests(path: Path) -> dict[str, str]:
    """A digest of the weight file `path`, or of each one in that folder.

    Large files are only sampled, which is enough to detect training.
    """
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
    mismatched: Mapping[str, tuple[Sequence[int], Sequence[int]]],
    *,
    key: str,
    value: str,
    fresh: Sequence[str] = (),
) -> None:
    """Check that a checkpoint matches the model.

    Args:
        mismatched: name → (shape in the file, shape in the model).
        fresh: name patterns exempt from the check.

    Raises:
        UserError: lists missing keys, unexpected keys and shape mismatches.
    """
    wrong = {name: sizes for name, sizes in mismatched.items() if not is_fresh(name, fresh)}
    problems = [
        _listed("missing keys", sorted(name for name in missing if not is_fresh(name, fresh))),
        _listed("unexpected keys", sorted(name for name in extra if not is_fresh(name, fresh))),
        _listed("shape mismatches", [f"{n} (file {(*a,)}, model {(*b,)})" for n, (a, b) in sorted(wrong.items())]),
    ]
    if any(problems):
        hint = "use the model.args they were trained with, or list parameters to reinitialise in model.fresh"
        problem = f"the weights do not match the model ({'; '.join(filter(None, problems))})"
        raise UserError(problem, key=key, value=value, hint=hint)


def _listed(what: str, names: Collection[str]) -> str:
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    return f"{what}: {', '.join([*names][:SHOWN])}{more}" if names else ""


def is_fresh(name: str, fresh: Sequence[str]) -> bool:
    """Whether one of the patterns `fresh` matches `name`."""
    return any(fnmatchcase(name, pattern) for pattern in fresh)


def _by_name(model: nn.Module) -> dict[str, Tensor]:
    """Parameters and persistent buffers, tied ones under all their names."""
    return {name: held for name, held in model.state_dict(keep_vars=True).items() if isinstance(held, Tensor)}
