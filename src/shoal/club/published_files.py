"""A run's initial weights and tokenizer, as files for joining machines.

They contain no code: weights are served as safetensors whatever their original format, and configuration only for the
libraries' built-in classes. Files labelled ``PLACE/NAME`` with the same ``PLACE`` share a folder.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from shoal.core import loading
from shoal.hub import pieces, repositories
from shoal.hub.local_paths import settings_without_paths
from shoal.job import Job, published
from shoal.job.model import CLIP
from shoal.job.model import PRETRAINED as FACTORY
from shoal.models import hugging_face, trained, weight_files
from shoal.models.adapters import adapter_files
from shoal.models.partial import MANIFEST, Extent, Manifest, Origin, manifest_in
from shoal.utils.files import write_whole

PRETRAINED = "pretrained"
TOKENIZER = "tokenizer"
WEIGHTS = "weights.safetensors"
ADAPTER = "adapter"
ADAPTER_WEIGHTS = f"{ADAPTER}/{repositories.ADAPTER_WEIGHTS[0]}"
_WITH_ORIGIN = ("config.json", repositories.ADAPTER_CONFIG)
"""The libraries record in these files where the model was loaded from."""
_NAME = re.compile(r"\w[\w.-]*\.(?:json|safetensors|jinja|txt|model)")


def weights_of(job: Job, aside: Path) -> dict[str, Path]:
    """The initial weight files of `job.model`. Other formats are converted to safetensors in the folder `aside`."""
    if job.model.weights is not None:
        file = job.base / job.model.weights
        if file.suffix != ".safetensors":
            weight_files.write(aside / WEIGHTS, trained.sources(file), weight_files.read)
            file = aside / WEIGHTS
        return {WEIGHTS: file}
    if job.model.pretrained is None:
        return {}
    folder = published.model_folder(job, weights=True)
    single = repositories.WEIGHT_FILES[0]
    if not (sources := hugging_face.sources_in(folder)):
        raise hugging_face.no_weights(folder)
    names = [*repositories.CONFIG_FILES, *repositories.LICENCE_FILES]
    if job.model.factory == CLIP:  # it encodes its prompts
        names += repositories.TOKENIZER_FILES
    settings = _existing(PRETRAINED, folder, names)
    files = repositories.weight_files(folder)
    if all(file.suffix == ".safetensors" for file in files):
        listed = [] if files == [folder / single] else [f"{single}.index.json"]
        return settings | _existing(PRETRAINED, folder, [*listed, *(file.name for file in files)])
    (aside / PRETRAINED).mkdir(exist_ok=True)
    weight_files.write(aside / PRETRAINED / single, sources, weight_files.read)
    for file in settings.values():
        shutil.copyfile(file, aside / PRETRAINED / file.name)
    return _existing(PRETRAINED, aside / PRETRAINED, [*names, single])


def adapter_of(job: Job, aside: Path) -> dict[str, Path]:
    """The files of the adapter that `job` continues, with its weights as safetensors in the folder `aside`."""
    if job.model.adapt.initial is None:
        return {}
    folder = job.base / job.model.adapt.initial
    name = repositories.ADAPTER_WEIGHTS[0]
    if not (weights := folder / name).is_file():
        weights = aside / name
        weight_files.write(weights, adapter_files.sources(folder), weight_files.read)
    return {f"{ADAPTER}/{repositories.ADAPTER_CONFIG}": folder / repositories.ADAPTER_CONFIG, ADAPTER_WEIGHTS: weights}


def survey(job: Job, files: Sequence[Path], aside: Path) -> tuple[Path, list[Extent], dict[str, list[Extent]]]:
    """Index `files`, the weights of ``model.pretrained``, so that a member can download only a part of them.

    Returns:
        Their manifest file, the byte ranges read to build the skeleton, and those of each parameter.
    """
    folder = files[0].parent
    tensors: dict[str, list[Extent]] = {}
    headers = [(file.name, 0, min((s.offset for s in weight_files.index(file).values()), default=8)) for file in files]
    with weight_files.recording() as reads:
        if job.model.factory == FACTORY:
            paths = {"data.tokenizer": published.tokenizer(job), "model.pretrained": str(folder.absolute())}
            model = loading.skeleton(job.with_values(paths)).model
            tensors = {name: weight_files.extents_of(p) for name, p in model.named_parameters(remove_duplicate=False)}
    if manifest_in(folder) is None:
        named = published.origin(job)
        source = published.model_folder(job)
        manifest = Manifest(
            origin=named and Origin(name=named[0], commit=source.name, converted=folder != source),
            files={file.name: pieces.Artifact.of(file) for file in files},
            checkpoint=weight_files.digest(hugging_face.sources_in(folder)),
            digests={name: digest for file in files for name, digest in trained.digests(file).items()},
            equal=reads.equal,
        )
        folder = aside
        write_whole(folder / MANIFEST, manifest.model_dump_json())
    read = [
        extent for extent in reads.extents if extent[0] not in repositories.ADAPTER_WEIGHTS
    ]  # an adapter travels whole
    return folder / MANIFEST, [*headers, *read], {name: extents for name, extents in tensors.items() if extents}


def tokenizer_of(folder: Path) -> dict[str, Path]:
    """The tokenizer in `folder`, with its settings, and the configuration from which its class may follow."""
    return _existing(TOKENIZER, folder, (*repositories.TOKENIZER_FILES, "config.json"))


def anonymous(held: Mapping[str, Path], aside: Path) -> dict[str, Path]:
    """Copies without this machine's paths, in the folder `aside`, of those configurations in `held` that have any."""
    copies: dict[str, Path] = {}
    for label, file in held.items():
        if label.partition("/")[2] in _WITH_ORIGIN and (content := settings_without_paths(file)):
            copies[label] = aside / label.replace("/", "-")
            write_whole(copies[label], content)
    return copies


def name_of(label: str) -> str:
    """The file's name in its folder.

    Raises:
        ValueError: it is not the name of a weight, configuration, tokenizer or licence file.
    """
    name = label.partition("/")[2]
    if not _NAME.fullmatch(name) and name not in repositories.LICENCE_FILES:
        raise ValueError(f"a file called {name!r}")
    return name


def _existing(place: str, folder: Path, names: Sequence[str]) -> dict[str, Path]:
    return {f"{place}/{name}": folder / name for name in names if pieces.exists(folder / name)}
