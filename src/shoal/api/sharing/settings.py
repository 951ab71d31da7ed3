"""The settings of a Trainer that all members must have: all of them, except those that may differ."""

from __future__ import annotations

import dataclasses
from fnmatch import fnmatchcase
from typing import Any

from shoal.api.sharing.description import plain
from shoal.shared_scripts.terms import GPUS, Terms

MACHINE = (
    "use_cpu use_mps_device use_ipex no_cuda local_rank bf16* fp16* tf32 half_precision_backend torch* *liger* "
    "unsloth_* tpu_* ddp_* fsdp* deepspeed accelerator_config parallelism_config full_determinism "
    "average_tokens_across_devices *_init_kwargs trust_remote_code use_cache"
)
MEMORY = (
    "per_device_* per_gpu_* gradient_accumulation_steps gradient_checkpointing* activation_* dataloader_* "
    "dataset_num_proc precompute_ref_* padding_free pad_to_multiple_of"
)
OUTPUT = (
    "do_* eval_* *_eval *_eval_* predict* generation_* include_* save_* *checkpoint ignore_data_skip *_dir "
    "*_path log_* logging_* disable_tqdm report_to run_name project trackio_* hub_* push_* debug skip_memory_metrics"
)
SECRETS = "*_token *_key *secret* *password*"
COMPARED_BY_EFFECT = "optim learning_rate num_train_epochs max_steps warmup_steps warmup_ratio"
MAY_DIFFER = f"{MACHINE} {MEMORY} {OUTPUT} {SECRETS} {COMPARED_BY_EFFECT}".split()
"""Patterns of the names of `TrainingArguments` and its subclasses."""


def trainer_terms(trainer: Any, steps: int) -> Terms:
    arguments = trainer.args
    names = [field.name for field in dataclasses.fields(arguments) if field.init]
    return {
        "the trainer": type(trainer).__name__.removeprefix("Unsloth"),
        "the warm-up": arguments.get_warmup_steps(steps),
        **{name: plain(getattr(arguments, name, None)) for name in names if not _may_differ(name)},
        "dataloader_drop_last": arguments.dataloader_drop_last,
        "compute_loss_func": plain(getattr(trainer, "compute_loss_func", None)),
        "the chat template": getattr(trainer.processing_class, "chat_template", None),
        GPUS: max(1, arguments.n_gpu),
    }


def _may_differ(name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in MAY_DIFFER)
