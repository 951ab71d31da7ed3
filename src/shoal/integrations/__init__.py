"""Thin integrations of the wrapper (`shoal.wrapper`) with training frameworks, each installed as an extra. The wrapper
itself knows none of those frameworks.

* `hugging_face`: `decentralized(Trainer, ...)`, and `prepare` for Accelerate loops (`accelerating`); extra ``hf``.
* `lightning`: `ShoalStrategy`; extra ``lightning``.

Each disables the framework's DDP, applies `shoal.DecentralizedDataParallel` once the optimizers exist, evaluates and
saves the mean model, and writes the per-process state needed to resume bit-identically (`wrapping`).

`in_memory` is unrelated to the wrapper: it writes the tables and datasets of other libraries to files, for `shoal.api`.
"""
