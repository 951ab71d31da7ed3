"""A whole life cycle in each framework: train, evaluate, keep the best checkpoint, resume, and save the model.

`settings` are the wrapper's, or None for the framework's own DDP. The evaluation after step `BEST` scores best.
"""

from __future__ import annotations

import os
import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import accelerate
import torch
import transformers
from lightning.pytorch import Callback
from lightning.pytorch import Trainer as LightningTrainer
from lightning.pytorch.callbacks import ModelCheckpoint
from safetensors.torch import load_file
from torch.utils.data import DataLoader

from integrations import hf_loops, lightning_loops
from shoal.integrations.hugging_face import decentralized, prepare
from shoal.integrations.lightning import ShoalStrategy
from wrapper.loops import WAITS
from wrapper.oracles import Values, values

STEPS, EVERY, BEST = 6, 2, 4
Settings = dict[str, Any] | None


@dataclass
class Record:
    """The parameters that one process saw, by step, and those in the files."""

    local: dict[int, Values] = field(default_factory=dict)
    evaluated: dict[int, Values] = field(default_factory=dict)
    in_callback: dict[int, Values] = field(default_factory=dict)  # when a checkpoint was saved
    best_path: str = ""
    best: Values = field(default_factory=dict)
    at_end: Values = field(default_factory=dict)
    saved: Values = field(default_factory=dict)


def _read(path: Path, like: Values) -> Values:
    """The parameters in a file; a tied one may be stored under either name."""
    found = torch.load(path, weights_only=True)["state_dict"] if path.suffix == ".ckpt" else load_file(path)
    return {name: found[name] if name in found else found["lm_head.weight"] for name in like}


def in_trainer(rank: int, folder: str, settings: Settings, resume: str | None) -> Record:
    record = Record()

    class Scored(transformers.Trainer):
        def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
            record.evaluated[self.state.global_step] = values(self.model)  # type: ignore[arg-type]
            found: Any = super().evaluation_loop(*args, **kwargs)
            found.metrics["eval_score"] = -abs(self.state.global_step - BEST)
            return found

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
            record.local[state.global_step] = values(model)

        def on_save(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
            record.in_callback[state.global_step] = values(model)

        def on_train_end(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
            record.at_end = values(model)

    best = {"load_best_model_at_end": True, "metric_for_best_model": "score"}
    try:
        trainer = (Scored if settings is None else decentralized(Scored, **settings, **WAITS))(
            model=hf_loops.build(),
            args=hf_loops.arguments(folder, eval_steps=EVERY, save_steps=EVERY, logging_strategy="no", **best),
            train_dataset=hf_loops.texts(48, 1),
            eval_dataset=hf_loops.texts(4, 2),
            callbacks=[Watch()],
        )
        trainer.train(resume_from_checkpoint=resume)
        trainer.save_model(f"{folder}/model")
        trainer.accelerator.wait_for_everyone()
        record.best_path = str(trainer.state.best_model_checkpoint)
        record.best = _read(Path(record.best_path, "model.safetensors"), record.at_end)
        record.saved = _read(Path(folder, "model", "model.safetensors"), record.at_end)
        return record
    finally:
        hf_loops.forget()


def in_accelerate(rank: int, folder: str, settings: Settings, resume: str | None) -> Record:
    record = Record(best_path=f"{folder}/checkpoint-{BEST}")
    try:
        accelerator = accelerate.Accelerator(cpu=True)
        plain = hf_loops.build()
        optimizer = torch.optim.AdamW(plain.parameters(), lr=1e-2)
        loader = DataLoader(hf_loops.texts(4 * STEPS, 1), batch_size=2)  # type: ignore[arg-type]
        objects = plain, optimizer, loader, torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
        prepared = accelerator.prepare(*objects) if settings is None else prepare(accelerator, *objects, **settings)
        model, optimizer, loader, schedule = prepared
        done = 0
        if resume is not None:
            accelerator.load_state(resume)
            done = int(resume.rpartition("-")[2])
        for step, batch in enumerate(accelerator.skip_first_batches(loader, done), done + 1):
            model.train()
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            record.local[step] = values(plain)
            if step % EVERY == 0:
                accelerator.save_state(f"{folder}/checkpoint-{step}")
                accelerator.wait_for_everyone()
                with torch.no_grad():
                    model.eval()(**batch)
                record.evaluated[step] = record.in_callback[step] = values(plain)
        accelerator.load_state(record.best_path)
        accelerator.wait_for_everyone()
        record.at_end = values(plain)
        if accelerator.is_main_process:
            accelerator.unwrap_model(model).save_pretrained(f"{folder}/model")
        torch.distributed.barrier()
        record.best = _read(Path(record.best_path, "model.safetensors"), record.at_end)
        record.saved = _read(Path(folder, "model", "model.safetensors"), record.at_end)
        if settings is not None:
            model.close()
        return record
    finally:
        hf_loops.forget()


def lightning_trainer(settings: Settings, callbacks: list[Any], **options: Any) -> LightningTrainer:
    warnings.filterwarnings("ignore", module="lightning")
    os.environ["TORCHELASTIC_RUN_ID"] = "test"  # which tells Lightning that torchrun is there
    return LightningTrainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp" if settings is None else ShoalStrategy(**settings, **WAITS),
        max_epochs=options.pop("max_epochs", STEPS // EVERY),
        callbacks=callbacks,
        enable_checkpointing=any(isinstance(callback, ModelCheckpoint) for callback in callbacks),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        **options,
    )


def lightning_loaders() -> list[Any]:
    """`EVERY` training batches per epoch, and one for validation."""
    sets: list[Any] = [lightning_loops.data(4 * EVERY, 1, torch.float64), lightning_loops.data(4, 2, torch.float64)]
    return [DataLoader(each, batch_size=2) for each in sets]


def in_lightning(rank: int, folder: str, settings: Settings, resume: str | None) -> Record:
    record = Record()

    class Watch(Callback):
        def on_train_batch_end(self, trainer: Any, pl_module: Any, *args: Any) -> None:  # type: ignore[override]
            record.local[trainer.global_step] = values(pl_module)

        def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
            record.evaluated[trainer.global_step] = values(pl_module)

        def on_validation_epoch_end(self, trainer: Any, pl_module: Any) -> None:
            pl_module.log("score", float(abs(trainer.global_step - BEST)), sync_dist=True)

        def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: Any) -> None:
            record.in_callback.setdefault(trainer.global_step, values(pl_module))

        def on_train_end(self, trainer: Any, pl_module: Any) -> None:
            record.at_end = values(pl_module)

    saving = ModelCheckpoint(folder, filename="checkpoint-{step}", auto_insert_metric_name=False, monitor="score")
    saving.save_top_k = -1
    try:
        trainer = lightning_trainer(settings, [Watch(), saving])
        trainer.fit(lightning_loops.Module(False), *lightning_loaders(), ckpt_path=resume)
        trainer.save_checkpoint(f"{folder}/model.ckpt", weights_only=True)
        record.best_path = saving.best_model_path
        record.best = _read(Path(record.best_path), record.at_end)
        record.saved = _read(Path(folder, "model.ckpt"), record.at_end)
        return record
    finally:
        hf_loops.forget()
