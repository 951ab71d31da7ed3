"""Experts on whoever is there: Learning@home.

Every peer trains, and answers for the experts that live at it (`Host`). Who trains asks all experts of a layer at once
and leaves out who is late or gone (`Asking`). A pass is cut where it needs them (`Passage`).

Source: Ryabinin and Gusev, "Towards Crowdsourced Training of Large Neural Networks using Decentralized
Mixture-of-Experts", NeurIPS 2020, arXiv 2002.04013.
"""

from shoal.runtime.experts.client import Asking
from shoal.runtime.experts.host import BACKWARD_FLOPS, FORWARD_FLOPS, Ask, Expert, Host
from shoal.runtime.experts.passage import Passage, Question

__all__ = ["BACKWARD_FLOPS", "FORWARD_FLOPS", "Ask", "Asking", "Expert", "Host", "Passage", "Question"]
