"""The per-process loops of `test_hugging_face`: a tiny GPT-2 under the Trainer and under Accelerate."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import accelerate
import torch
import transformers
from accelerate.state import AcceleratorState
from torch import Tensor, distributed, nn
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from shoal.errors import UserError
from shoal.integrations.hugging_face import decentralized, prepare
from shoal.topology import matrix
from shoal.utils import registry
from wrapper.loops import WAITS
from wrapper.oracles import destroy_process_group

transformers.logging.set_verbosity_error()
STEPS, PARTS, RATE, NORM = 6, 2, 1e-2, 0.5
Seen = list[tuple[dict[str, Tensor], Any]]
Values = dict[str, Tensor]


def build(dropout: float = 0.0, dtype: torch.dtype = torch.float64) -> GPT2LMHeadModel:
    torch.manual_seed(0)
    config = GPT2Config(
        n_layer=2, n_embd=8, n_head=2, vocab_size=17, n_positions=8, bos_token_id=0, eos_token_id=0,
        resid_pdrop=dropout, embd_pdrop=dropout, attn_pdrop=dropout,
    )  # fmt: skip
    model: Any = GPT2LMHeadModel(config)
    return model.to(dtype)


def texts(count: int, seed: int) -> list[dict[str, Tensor]]:
    made = torch.randint(0, 17, (count, 8), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row} for row in made]


class Watched(Trainer):
    """Remembers what it computed losses of while training, and the model that it evaluates."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.seen: Seen = []
        self.evaluated: list[Values] = []

    def compute_loss(self, model: Any, inputs: Any, *args: Any, num_items_in_batch: Any = None, **kwargs: Any) -> Any:
        if model.training:
            self.seen.append(({k: v.clone() for k, v in inputs.items()}, num_items_in_batch))
        else:
            self.evaluated.append(values(model))
        return super().compute_loss(model, inputs, *args, num_items_in_batch=num_items_in_batch, **kwargs)


class Tracked(transformers.TrainerCallback):
    """This worker's own values after every step."""

    def __init__(self, after: list[Values]) -> None:
        self.after = after

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        self.after.append(values(model))


def values(model: nn.Module) -> Values:
    return {name: p.detach().clone() for name, p in model.named_parameters()}


def arguments(folder: str, **changes: Any) -> TrainingArguments:
    settings: dict[str, Any] = {
        "per_device_train_batch_size": 2, "gradient_accumulation_steps": PARTS, "max_steps": STEPS,
        "learning_rate": RATE, "max_grad_norm": NORM, "logging_steps": 2, "eval_strategy": "steps", "eval_steps": 3,
        "save_steps": 3, "report_to": [], "use_cpu": True, "disable_tqdm": True, "dataloader_pin_memory": False,
    }  # fmt: skip
    return TrainingArguments(output_dir=folder, **{**settings, **changes})


def trained(rank: int, folder: str, settings: dict[str, Any] | None, **options: Any) -> Any:
    """The local values after every step, the batches seen, the evaluated models, the final model and the logs."""
    resume, dropout = options.pop("resume", None), options.pop("dropout", 0.0)
    dtype = torch.float32 if options.get("bf16") else torch.float64
    after: list[Values] = []
    try:
        kind = Watched if settings is None else decentralized(Watched, **settings, **WAITS)
        trainer = kind(
            model=build(dropout, dtype),
            args=arguments(folder, **options),
            train_dataset=texts(40, 1),
            eval_dataset=texts(4, 2),
            callbacks=[Tracked(after)],
        )
        trainer.train(resume_from_checkpoint=resume)
        trainer.save_model(str(Path(folder) / "end"))
        logged = [line for line in trainer.state.log_history if "eval_loss" in line]
        return after, trainer.seen, trainer.evaluated, values(trainer.model), logged  # type: ignore[arg-type]
    finally:
        forget()


class Stumbling(transformers.TrainerCallback):
    """Raises in the second step of the first training."""

    stumbled = False

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step == 2 and not self.stumbled:
            self.stumbled = True
            raise KeyError("mine")


def trained_again(rank: int, folder: str) -> tuple[list[str], list[str], bool]:
    """Files of the processes in a checkpoint of gossip, and in one of all-reduce that takes its place; the second after
    an error in its first training."""
    found: list[list[str]] = []
    try:
        for mixing in ("gossip", "all-reduce"):
            stumbling = Stumbling()
            trainer = decentralized(Watched, mixing=mixing, **WAITS)(
                model=build(), args=arguments(folder, max_steps=3, eval_strategy="no"), train_dataset=texts(40, 1),
                callbacks=[stumbling] * (mixing == "all-reduce"),
            )  # fmt: skip
            try:
                trainer.train()
            except KeyError:
                trainer.train()
            distributed.barrier()
            found.append(sorted(path.name for path in Path(folder, "checkpoint-3").glob("shoal-*")))
            distributed.barrier()
        return found[0], found[1], stumbling.stumbled
    finally:
        forget()


def pretended(rank: int, folder: str, found: dict[str, Any]) -> str:
    """The error message when the Trainer reports an unsupported feature."""

    class Elsewhere(Watched):
        def create_accelerator_and_postprocess(self) -> None:
            super().create_accelerator_and_postprocess()
            self.is_deepspeed_enabled = found.get("is_deepspeed_enabled", False)

    made = arguments(folder, eval_strategy="no")
    made._n_gpu = found.get("n_gpu", made.n_gpu)
    try:
        decentralized(Elsewhere, **WAITS)(model=build(), args=made, train_dataset=texts(4, 1))
    except UserError as error:
        return f"UserError: {error}"
    finally:
        forget()
    return "nothing"


def forget() -> None:
    """Reset Accelerate's per-process state."""
    if distributed.is_initialized():
        destroy_process_group()
    AcceleratorState._reset_state(reset_partial_state=True)


def reference(seen: list[Seen], topology: str | None, *, bf16: bool = False) -> list[list[Values]]:
    """Every worker's values after every step, from what each has seen; without topology the mean gradient's.

    The Trainer's loss is a share of the tokens of all workers, and its rate falls linearly.

    Args:
        bf16: passes are in 16 bits, of a model in 32.
    """
    n, steps, falls = len(seen), len(seen[0]) // PARTS, seen[0][0][1] is not None
    models = [build(dtype=torch.float32 if bf16 else torch.float64) for _ in seen]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.0) for model in models]
    shape = None if topology is None else registry.strategy("topology", topology)()
    peers = [f"rank-{k}" for k in range(n)]
    out: list[list[Values]] = []
    for t in range(steps):
        for model, mine in zip(models, seen, strict=True):
            model.zero_grad()
            for inputs, count in mine[t * PARTS : (t + 1) * PARTS]:
                share = {} if count is None else {"num_items_in_batch": count}
                with torch.autocast("cpu", torch.bfloat16, enabled=bf16):
                    loss = model(**inputs, **share).loss
                (loss / PARTS if count is None else loss * n).backward()
        held = [list(model.parameters()) for model in models]
        if shape is None:
            for group in zip(*held, strict=True):
                mean = torch.stack([p.grad for p in group if p.grad is not None]).mean(0)
                for p in group:
                    p.grad = mean.clone()
        else:
            w = torch.as_tensor(matrix(shape, peers, dict.fromkeys(peers, 0), t))
            for group in zip(*held, strict=True):
                old = torch.stack([p.detach() for p in group])
                for i, p in enumerate(group):
                    with torch.no_grad():
                        p.copy_(torch.einsum("j,j...->...", w[i].to(old), old))
        for model, optimizer in zip(models, optimizers, strict=True):
            nn.utils.clip_grad_norm_(model.parameters(), NORM)
            for group in optimizer.param_groups:
                group["lr"] = RATE * (1 - t / steps) if falls else RATE
            optimizer.step()
        out.append([values(model) for model in models])
    return out


def accelerated(rank: int, mixing: str, bf16: bool = False) -> Any:
    """A loop of one's own: accumulation, clipping, a loader that is split over the processes."""
    try:
        precision = "bf16" if bf16 else "no"
        accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=PARTS, mixed_precision=precision)
        model = build(dtype=torch.float32 if bf16 else torch.float64)
        optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.0)
        loader = torch.utils.data.DataLoader(texts(48, 1), batch_size=2)  # type: ignore[arg-type]
        wrapped, optimizer, loader = prepare(accelerator, model, optimizer, loader, mixing=mixing, **WAITS)
        seen: Seen = []
        after: list[Values] = []
        for batch in loader:
            seen.append(({k: v.clone() for k, v in batch.items()}, None))
            with accelerator.accumulate(wrapped):
                accelerator.backward(wrapped(**batch).loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(wrapped.parameters(), NORM)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                after.append(values(wrapped))
        wrapped.close()
        return after, seen
    finally:
        forget()
