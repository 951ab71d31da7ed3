"""Checks of a Hugging Face architecture before it trains, on a miniature of it (`shoal.models.miniature`). A model from
the user's own factory is checked in `shoal.core.own_models`.

`trials` runs the experiments, `verdicts` caches their results, and `settings` changes or refuses the job accordingly.
`machines` compares a GPU with the CPU, and one release of torch with another.
"""

from shoal.core.checks.settings import (
    check_recomputation,
    refuse_lost_losses,
    with_checked_execution,
    with_checked_model,
    without_unreachable_losses,
)

__all__ = [
    "check_recomputation",
    "refuse_lost_losses",
    "with_checked_execution",
    "with_checked_model",
    "without_unreachable_losses",
]
