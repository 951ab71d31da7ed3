"""CLIP as an image classifier with LoRA in both towers, and its supervised and reinforced losses. Its federated
training is in `shoal.systems.feddtl`.

A class's score is the cosine between the image's embedding and that of "a photo of a CLASS". Without
``model.pretrained`` the towers are a random miniature, whose image processor is in this folder.
"""

from shoal.models.clip.objective import Reinforcement, loss
from shoal.models.clip.towers import TwoTowers, classifier, is_text

__all__ = ["Reinforcement", "TwoTowers", "classifier", "is_text", "loss"]
