"""A decentralised mixture of experts, as in Learning@home.

Every peer trains and also serves its local experts (`Host`). A trainer queries the chosen experts of a layer in
parallel and omits late or failed ones (`Asking`). Forward and backward passes pause at each expert layer (`Passage`).

Source: Ryabinin and Gusev, "Towards Crowdsourced Training of Large Neural Networks using Decentralized
Mixture-of-Experts", NeurIPS 2020, arXiv 2002.04013.
"""
