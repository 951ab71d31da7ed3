"""The trained weights that a run begins with, and its tokenizer, as files for newcomers.

They are data alone: weights as safetensors, whatever they were saved in, and settings of what the libraries themselves
have. A file ``PLACE/NAME`` is put into a folder with the others of its place.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from shoal import hub
from shoal.job import Job, published
from shoal.models import hugging_face, trained, weight_files

PRETRAINED, TOKENIZER, WEIGHTS = "pretrained", "tokenizer", "weights.safetensors"
_NAME = re.compile(r"\w[\w.-]*\.(?:json|safetensors|jinja|txt|model)")


def weights_of(job: Job, aside: Path) -> dict[str, Path]:
    """What `job.model` begins with. What is no safetensors yet is written to the folder `aside`."""
    if job.model.weights is not None:
        file = job.base / job.model.weights
        if file.suffix != ".safetensors":
            weight_files.write(aside / WEIGHTS, trained.sources(file), weight_files.read)
            file = aside / WEIGHTS
        return {WEIGHTS: file}
    if job.model.pretrained is None:
        return {}
    folder, single = published.model_folder(job, weights=True), hub.WEIGHT_FILES[0]
    if not (sources := hugging_face.sources_in(folder)):
        raise hugging_face.no_weights(folder)
    settings, files = _there(PRETRAINED, folder, hub.CONFIG_FILES), hub.weight_files(folder)
    if all(file.suffix == ".safetensors" for file in files):
        listed = [] if files == [folder / single] else [f"{single}.index.json"]
        return settings | _there(PRETRAINED, folder, [*listed, *(file.name for file in files)])
    (aside / PRETRAINED).mkdir(exist_ok=True)
    weight_files.write(aside / PRETRAINED / single, sources, weight_files.read)
    return settings | _there(PRETRAINED, aside / PRETRAINED, [single])


def tokenizer_of(folder: Path) -> dict[str, Path]:
    """The tokenizer in `folder`, with its settings."""
    return _there(TOKENIZER, folder, hub.TOKENIZER_FILES)


def name_of(label: str) -> str:
    """The file's name in its folder.

    Raises:
        ValueError: no such file would be needed.
    """
    name = label.partition("/")[2]
    if not _NAME.fullmatch(name):
        raise ValueError(f"a file called {name!r}")
    return name


def _there(place: str, folder: Path, names: Any) -> dict[str, Path]:
    return {f"{place}/{name}": folder / name for name in names if (folder / name).is_file()}
