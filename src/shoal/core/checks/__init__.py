"""Checks of a Hugging Face architecture before it trains, on a miniature of it (`shoal.models.miniature`).

`trials` runs the experiments, `verdicts` caches their results, and `settings` changes or refuses the job accordingly.
"""

from shoal.core.checks.settings import with_checked_execution, with_checked_model, without_unreachable_losses

__all__ = ["with_checked_execution", "with_checked_model", "without_unreachable_losses"]
