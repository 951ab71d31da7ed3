"""Checks of a model that the user's own factory builds, which compare passes since its code is unknown. Hugging Face
architectures are checked in `shoal.core.checks`.

`reference` checks that every build gives the same model, and `recomputation` that activation checkpointing gives the
same gradients. Both run on the copies of `stand_ins`. Built-in models skip them.
"""
