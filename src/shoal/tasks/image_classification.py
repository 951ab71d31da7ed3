"""Image classification: predict the folder that an image is in.

``shoal finetune`` gives even a small model an adapter. That also keeps the statistics of batch normalisation, which
small batches would spoil.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from shoal.data import Corpus
from shoal.data.tasks.images import decode_image
from shoal.errors import UserError
from shoal.job import published
from shoal.models import heads, losses
from shoal.models.build import Loss
from shoal.tasks import _corpora
from shoal.tasks._families import SHOWN_LABELS, Scorer


class ImageClassification(Scorer):
    purpose = "predict the folder of an image"
    head = heads.IMAGE_CLASSIFIER
    sample_name = "image"
    pipeline_name = "image-classification"

    def corpus(self) -> Corpus:
        return _corpora.images(self.job)

    def default_loss(self) -> Loss:
        return losses.classification

    def learning_rate(self, width: int | None, *, adapter: bool) -> tuple[float, str]:
        if width is not None:
            return super().learning_rate(width, adapter=adapter)
        rate = 1e-3 if adapter else 3e-4
        return rate, "for a convolutional network"

    def preprocessors(self) -> dict[str, Any]:
        return {"image_processor": str(published.model_folder(self.job))}

    def scores(self, pipeline: Any, text: str) -> list[Any]:
        try:
            image = decode_image(Path(text.strip()).expanduser().read_bytes())
        except (OSError, ValueError) as error:
            cause = getattr(error, "strerror", None) or error
            problem = f"the model classifies images, and this is none ({cause})"
            raise UserError(problem, key="PROMPT", value=text[:200], hint="name an image file") from error
        return pipeline(image, top_k=SHOWN_LABELS)


strategy = ImageClassification
