"""A decentralised mixture of experts, as in Learning@home.

Every peer trains and also serves its local experts (`Host`). A trainer queries the chosen experts of a layer in
parallel and omits late or failed ones (`Asking`). Forward and backward passes pause at each expert layer (`Passage`).

Source: Ryabinin and Gusev, "Towards Crowdsourced Training of Large Neural Networks using Decentralized
Mixture-of-Experts", NeurIPS 2020, arXiv 2002.04013.
"""

from shoal.runtime.experts.client import Asking
from shoal.runtime.experts.host import BACKWARD_FLOPS, FORWARD_FLOPS, Ask, Expert, Host
from shoal.runtime.experts.passage import Passage, Question

__all__ = ["BACKWARD_FLOPS", "FORWARD_FLOPS", "Ask", "Asking", "Expert", "Host", "Passage", "Question"]
