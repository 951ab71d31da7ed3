"""Image classification: a folder per class, read with the model's own image processor.

Each file is decoded once to find broken ones, and the result is cached. In training an image is decoded when a batch
needs it. For the members of an elastic run, the files are concatenated, unchanged, into one token file of bytes.
"""

from __future__ import annotations

import hashlib
import io
import json
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.data import tokens
from shoal.data.accounting import Accounting, Place, escaped
from shoal.data.corpus import Corpus, Example
from shoal.data.tasks import store
from shoal.data.tasks.image_folders import FORMATS, ImageFile, find_images
from shoal.data.tasks.labels import classes_of
from shoal.errors import UserError
from shoal.utils import progress
from shoal.utils.files import write_whole
from shoal.utils.installation import install_command

FORMAT = 2
"""Cache version. Increase it when the same files would give another verdict or another archive."""
PROCESSOR_FILE = "preprocessor_config.json"
NEARLY_WHITE = 240
"""The mean brightness, of 255, above which an image would vanish on white."""


@dataclass(frozen=True, slots=True)
class _Image:
    name: str
    label: int
    read: Callable[[], bytes]


class Images:
    """A dataset of pixel values [B, C, H, W] and labels [B]."""

    def __init__(self, images: Sequence[_Image], model: Path) -> None:
        self.images, self._model = images, model

    def __len__(self) -> int:
        return len(self.images)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        images = [self.images[sample] for sample in samples]
        return torch.cat([self._pixels(image) for image in images]), torch.tensor([image.label for image in images])

    def _pixels(self, image: _Image) -> Tensor:
        try:
            decoded = decode_image(image.read())
        except (OSError, ValueError) as error:
            hint = "leave the files unchanged during a run"
            raise UserError(f"{escaped(image.name)} can no longer be read", key="data.files", hint=hint) from error
        return _processor(self._model)(decoded, return_tensors="pt", input_data_format="channels_last")["pixel_values"]


class ImageCorpus(Corpus):
    """Labelled images. `labels` are the names of the classes.

    Args:
        identity: a hash of the images' contents, labels and splits.
        model: the folder with the image processor's settings.
    """

    tokens_per_sample, vocab = 1, None

    def __init__(
        self,
        splits: Sequence[Sequence[_Image]],
        labels: Sequence[str],
        accounting: Accounting,
        *,
        identity: str,
        model: Path,
    ) -> None:
        self.train, self.held_out = self._splits = [Images(images, model) for images in splits]
        self.labels, self.accounting, self._identity = list(labels), accounting, identity

    def digest(self) -> str:
        return self._identity

    def class_counts(self) -> dict[str, tuple[int, int]]:
        """For each class, its numbers of training and of held-out images."""
        train, held_out = (Counter(image.label for image in split.images) for split in self._splits)
        return {name: (train[number], held_out[number]) for number, name in enumerate(self.labels)}

    def examples(self, count: int, *, held_out: bool = False) -> list[Example]:
        split, made = self._splits[held_out], list[Example]()
        for index in range(0, len(split), max(1, len(split) // max(1, count)))[:count]:  # they are sorted by class
            image, (height, width) = split.images[index], split.batch([index])[0].shape[-2:]
            remark = "{} × {} pixels, resized to {} × {}".format(*decode_image(image.read()).size, width, height)
            made.append(
                Example(title=escaped(image.name), texts={"label": [(self.labels[image.label], True)]}, remark=remark)
            )
        return made

    @cached_property
    def rows(self) -> tokens.Tokens:
        """All images in one file, for `load_images` on another machine. It is written to the cache on first use."""
        path = tokens.cache_folder() / f"{self._identity}-images-{FORMAT}.tokens"
        if tokens.read(path) is None:
            index: list[list[tuple[int, int]]] = [[], []]

            def contents(held_out: int) -> Iterator[list[Any]]:
                for image in self._splits[held_out].images:
                    content = np.frombuffer(image.read(), np.uint8)
                    index[held_out].append((len(content), image.label))
                    yield [content]

            settings = {"identity": self._identity, "labels": self.labels}
            anonymous = Accounting.from_json(self.accounting.to_json())
            anonymous.rename(lambda name: "a file of the host")
            about = {"settings": settings, "images": index, "accounting": anonymous.to_json()}
            tokens.write(path, contents(0), contents(1), tokens.Verbatim(256), lambda: about)
        found = tokens.read(path)
        assert found is not None, f"{path} was just written"
        return found


def load_images(
    files: Sequence[str],
    validation: Sequence[str] | None,
    *,
    base: Path,
    held_out: float,
    model: Path,
    saved_labels: Sequence[str] = (),
    labels: Sequence[str] | None = None,
) -> ImageCorpus:
    """The corpus of the folders `files` (see `shoal.data.tasks.image_folders`), or of the file of `ImageCorpus.rows`.

    Args:
        held_out: the share of the images to hold out where there are no validation images.
        model: the folder of the pretrained model.
        saved_labels: the classes that it was saved with.
        labels: the job's ``data.labels``.

    Raises:
        UserError: there are no images or too few classes, or Pillow or the image processor is missing.
    """
    _pillow()
    _processor(model)
    if len(files) == 1 and (base / files[0]).is_file() and (archive := tokens.read(base / files[0])) is not None:
        return _received(archive, model)
    accounting = Accounting(unit="image")
    found = find_images(files, validation, base, accounting, validates=bool(held_out))
    kept, digests, first = list[ImageFile](), list[int](), dict[str, Place]()
    for file, verdict in zip(found, _verdicts(found), strict=True):
        if isinstance(verdict, str):
            accounting.drop(Place(file.name), verdict)
        elif file.validation and file.label not in first and not labels:
            accounting.drop(Place(file.name), "its class is not in the training data")
        else:
            digest, is_transparent = verdict
            first.setdefault(file.label, Place(file.name))
            kept.append(file)
            digests.append(digest)
            if is_transparent:
                accounting.note(Place(file.name), "transparent, and put on white, or on black if it is nearly white")
    if not first:
        reasons = "".join(f"; {label} {text}" for label, text in accounting.rows()[1:3])
        hint = f"give each class a subfolder, such as pets/cat/1.jpg{reasons}"
        raise UserError("no image can be used", key="data.files", value=list(files), hint=hint)
    classes, training = classes_of(first, saved_labels, accounting, labels), sum(not file.validation for file in kept)
    share, numbers = held_out if training == len(kept) else 0.0, {label: k for k, label in enumerate(classes)}
    orders = store.split(digests, training, share, [Place(file.name) for file in kept], accounting)
    splits = [
        [_Image(kept[k].name, numbers[kept[k].label], kept[k].path.read_bytes) for k in order] for order in orders
    ]
    described = [[*classes.values()], *([(digests[k], numbers[kept[k].label]) for k in order] for order in orders)]
    accounting.warn()
    identity = hashlib.sha256(json.dumps(described).encode()).hexdigest()[:16]
    return ImageCorpus(splits, [*classes.values()], accounting, identity=identity, model=model)


def _received(found: tokens.Tokens, model: Path) -> ImageCorpus:
    try:
        settings, splits = found.about["settings"], list[list[_Image]]()
        for content, index in zip((found.train, found.held_out), found.about["images"], strict=True):
            stops = accumulate(size for size, _ in index)
            splits.append(
                [
                    _Image(
                        f"image {k + 1}",
                        range(len(settings["labels"]))[label],
                        partial(bytes, content[stop - size : stop]),
                    )
                    for k, ((size, label), stop) in enumerate(zip(index, stops, strict=True))
                ]
            )
        labels, accounting = [str(name) for name in settings["labels"]], Accounting.from_json(found.about["accounting"])
        corpus = ImageCorpus(splits, labels, accounting, identity=str(settings["identity"]), model=model)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise UserError(
            "not a file of images", key="data.files", value=str(found.path), hint="name a folder"
        ) from error
    corpus.rows = found
    return corpus


def _verdicts(files: Sequence[ImageFile]) -> list[tuple[int, bool] | str]:
    """For each file a hash of its content and whether it is transparent, or why it cannot be used."""
    path = tokens.cache_folder() / f"{tokens.key_of([file.path for file in files], FORMAT)}.images.json"
    with suppress(OSError, ValueError, TypeError):
        if len(known := json.loads(path.read_bytes())) == len(files):
            return known
    made = [_verdict(file.path) for file in progress.counted(files, "checking images", len(files))]
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, json.dumps(made))
    return made


def _verdict(path: Path) -> tuple[int, bool] | str:
    try:
        content = path.read_bytes()
    except OSError as error:
        return f"cannot be read ({error.strerror})"
    try:
        image = _decoded(content, draft=True)
    except ValueError as error:
        return str(error)
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "big"), image.mode == "RGBA"


def decode_image(content: bytes) -> Any:
    """The image upright and in RGB. Raises `ValueError` with the reason.

    ``transformers.pipeline`` sees the same, except that it drops an alpha channel, which may be all that a drawing has.
    """
    image = _decoded(content, draft=False)
    if image.mode == "RGB":
        return image
    alpha = np.asarray(image.getchannel("A"), np.float32)
    is_nearly_white = (alpha * np.asarray(image.convert("L"))).sum() > NEARLY_WHITE * alpha.sum()
    background = _pillow().Image.new("RGB", image.size, "black" if is_nearly_white else "white")
    background.paste(image, mask=image)
    return background


def _decoded(content: bytes, *, draft: bool) -> Any:
    """The image upright, in RGBA if any of it is transparent and otherwise in RGB.

    Args:
        draft: decode a JPEG at an eighth of its size.
    """
    library = _pillow()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about metadata and transparency, for every batch
            image = library.Image.open(io.BytesIO(content), formats=[*dict.fromkeys(FORMATS.values())])
            if draft:
                image.draft(None, (1, 1))
            image = library.ImageOps.exif_transpose(image)
            if image.mode.startswith("I;16"):  # converting would clip its values to white
                image = library.Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
            if image.has_transparency_data and (rgba := image.convert("RGBA")).getextrema()[3][0] < 255:
                return rgba
            return image.convert("RGB")
    except library.Image.DecompressionBombError as error:
        raise ValueError(f"more than {2 * library.Image.MAX_IMAGE_PIXELS:,} pixels") from error
    except Exception as error:  # each format's decoder raises its own
        raise ValueError("damaged, or not an image") from error


@lru_cache(maxsize=2)
def _processor(folder: Path) -> Any:
    """Always the implementation on Pillow, so that machines with and without torchvision compute the same pixels."""
    if not (folder / PROCESSOR_FILE).is_file():
        hint = "name an image model, or save its image processor into the folder with save_pretrained"
        raise UserError(f"it has no {PROCESSOR_FILE}", key="model.pretrained", hint=hint)
    try:
        from transformers.models.auto.image_processing_auto import AutoImageProcessor

        return AutoImageProcessor.from_pretrained(folder, local_files_only=True, trust_remote_code=False, backend="pil")
    except (ImportError, OSError, ValueError) as error:
        problem = f"its image processor cannot be used ({' '.join(str(error).split())[:200]})"
        raise UserError(problem, key="model.pretrained", hint=install_command("hf")) from error


def _pillow() -> Any:
    try:
        import PIL.Image
        import PIL.ImageOps
    except ImportError as error:
        raise UserError("images need Pillow", key="data.source", value="images", hint=install_command("hf")) from error
    return PIL
