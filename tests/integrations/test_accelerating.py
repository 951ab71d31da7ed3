"""Accelerate and the Trainer with loss scaling, several models, adapters and saving from one process."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

pytest.importorskip("accelerate")
pytest.importorskip("peft")

import accelerate
import peft
import transformers
from safetensors.torch import load_file

from integrations import hf_loops
from shoal import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.integrations import wrapping
from shoal.integrations.hugging_face import decentralized, prepare
from wrapper import oracles
from wrapper.loops import WAITS, Loops
from wrapper.oracles import Values, assert_close, distance, mean_of, run, values

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("frameworks")]


def prepared(accelerator: Any, mixing: str | None, *objects: Any) -> Any:
    if mixing is None:
        return accelerator.prepare(*objects)
    return prepare(accelerator, *objects, mixing=mixing, drift_alarm=9.0, **WAITS)


def overflowing(rank: int, mixing: str | None) -> tuple[Values, list[bool]]:
    """Two steps overflow in the second process."""
    try:
        accelerator = accelerate.Accelerator(cpu=True)
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        plain, skipped = oracles.model(), []
        optimizer = torch.optim.AdamW(plain.parameters(), lr=0.02)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
        model, optimizer, schedule = prepared(accelerator, mixing, plain, optimizer, schedule)
        for t in range(6):
            accelerator.backward(oracles.loss(model, rank, t) * (torch.inf if rank and t in (1, 3) else 1.0))
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            skipped.append(optimizer.step_was_skipped)
        if mixing is not None:
            assert model.steps == (6,)
            model.close()
        return values(plain), skipped
    finally:
        hf_loops.forget()


def test_an_overflow_pauses_the_schedule_as_under_ddp(loops: Loops) -> None:
    (expected, skipped), _ = run(loops, 2, overflowing, None)
    assert skipped == [False, True, False, True, False, False]
    for found, same in run(loops, 2, overflowing, "all-reduce"):
        assert same == skipped
        assert_close(found, expected, atol=0)
    assert [skipped for _, skipped in run(loops, 2, overflowing, "gossip")] == [[False] * 6] * 2


def two_models(rank: int, folder: str, mixing: str | None, shared: bool) -> tuple[Values, Values]:
    """The values after four steps, and after the last two again from a checkpoint."""
    try:
        accelerator = accelerate.Accelerator(cpu=True)
        plain = oracles.model()
        parts, teacher = [plain[:2], plain[2:]], mixing and nn.Linear(1, 1).requires_grad_(False)  # DDP refuses one
        optimizers = [torch.optim.AdamW(part.parameters(), lr=0.02) for part in ([plain] if shared else parts)]
        first, optimizer, second, same, *more = prepared(
            accelerator, mixing, parts[0], optimizers[0], parts[1], teacher, *optimizers[1:]
        )
        assert same is teacher and accelerator.unwrap_model(second) is parts[1]
        copy.deepcopy(accelerator.unwrap_model(first))
        ends = []
        for numbers in (range(4), range(2, 4)):
            for t in numbers:
                accelerator.backward(oracles.loss(lambda x: second(first(x)), rank, t))
                for each in (optimizer, *more):
                    each.step()
                    each.zero_grad()
                if t == 1:
                    accelerator.save_state(folder)
            ends.append(values(plain))
            torch.distributed.barrier()
            accelerator.load_state(folder)
        for model in (first, second) if mixing else ():
            assert isinstance(model, DecentralizedDataParallel) and (mixing != "gossip" or model.steps == (2,))
            model.close()
        return ends[0], ends[1]
    finally:
        hf_loops.forget()


def saved_in_between(rank: int, folder: str) -> list[Values]:
    """The replica after a step, and the model after ``save_state`` without and with ``wait_for_everyone`` before it."""
    try:
        accelerator, plain = accelerate.Accelerator(cpu=True), oracles.model()
        model, optimizer = prepared(accelerator, "gossip", plain, torch.optim.SGD(plain.parameters(), lr=0.1))
        oracles.steps(model, optimizer, rank, range(2))
        seen = [values(plain)]
        for _ in range(2):
            accelerator.save_state(folder)
            seen.append(values(plain))
            accelerator.wait_for_everyone()
        model.close()
        return seen
    finally:
        hf_loops.forget()


def test_save_state_leaves_the_model_holding_what_it_held(loops: Loops, tmp_path: Path) -> None:
    found = run(loops, 2, saved_in_between, str(tmp_path))
    assert distance(found[0][0], found[1][0]) > 1e-4
    for replica, after_saving, after_waiting in found:
        assert_close(after_saving, replica, atol=0)
        assert_close(after_waiting, mean_of([seen[0] for seen in found]))


def gossip_by_hand(rank: int) -> Values:
    model = oracles.model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    with oracles.process_group():
        for t in range(4):
            optimizer.zero_grad()
            oracles.loss(model, rank, t).backward()
            oracles.average(model.parameters())
            optimizer.step()
    return values(model)


@pytest.mark.parametrize("shared", [False, True], ids=["two optimizers", "one optimizer"])
def test_every_trained_model_is_wrapped(loops: Loops, tmp_path: Path, shared: bool) -> None:
    of_ddp = [end for end, _ in run(loops, 2, two_models, str(tmp_path), None, shared)]
    for mixing, ends in (("gossip", run(loops, 2, gossip_by_hand)), ("all-reduce", of_ddp)):
        for (found, again), expected in zip(
            run(loops, 2, two_models, str(tmp_path), mixing, shared), ends, strict=True
        ):
            assert_close(found, expected)
            assert_close(again, found, atol=0)


def routes(rank: int, folder: str) -> list[bool]:
    """Whether torch.distributed is used after resuming a checkpoint that it wrote, and one that the ring wrote."""
    found = []
    try:
        for collective, loads in (("auto", False), ("auto", True), ("ring", False), ("auto", True)):
            accelerator, plain = accelerate.Accelerator(cpu=True), oracles.model()
            optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
            model, _ = prepare(accelerator, plain, optimizer, mixing="all-reduce", collective=collective, **WAITS)
            if loads:
                accelerator.load_state(folder)
                found.append(model.training_state()["direct"])
            elif rank == 0:  # which is enough under all-reduce
                accelerator.save_state(folder)
            accelerator.wait_for_everyone()
            model.close()
        return found
    finally:
        hf_loops.forget()


def test_a_resumed_run_keeps_the_route_of_its_gradients(loops: Loops, tmp_path: Path) -> None:
    assert run(loops, 3, routes, str(tmp_path)) == [[True, False]] * 3


def evaluated_alone(rank: int) -> list[str]:
    try:
        accelerator, plain = accelerate.Accelerator(cpu=True), oracles.model()
        model, optimizer = prepared(accelerator, "gossip", plain, torch.optim.SGD(plain.parameters(), lr=0.1))
        oracles.steps(model, optimizer, rank, range(1))
        with oracles.recorded_warnings() as warned, torch.no_grad():
            for t in range(2):
                oracles.loss(model.eval(), rank, t)
        model.close()
        return warned
    finally:
        hf_loops.forget()


def test_evaluating_one_replica_warns_once(loops: Loops) -> None:
    for warned in run(loops, 2, evaluated_alone):
        assert len(warned) == 1 and "accelerator.wait_for_everyone()" in warned[0]


def saved_by_the_first(rank: int, folder: str, mixing: str, event: str) -> Values:
    """The first process alone calls ``save_model`` in a callback after step 3. Returns the local values then."""
    after: list[Values] = []

    def save(self: Any, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero and state.global_step == 3:
            trainer.save_model(f"{folder}/alone")

    try:
        trainer = decentralized(transformers.Trainer, mixing=mixing, **WAITS)(
            model=hf_loops.build(),
            args=hf_loops.arguments(folder, max_steps=4, eval_strategy="no"),
            train_dataset=hf_loops.texts(40, 1),
            callbacks=[hf_loops.Tracked(after), type("Saving", (transformers.TrainerCallback,), {event: save})()],
        )
        trainer.train()
        return after[2]
    finally:
        hf_loops.forget()


@pytest.mark.parametrize(("mixing", "event"), [("all-reduce", "on_step_end"), ("gossip", "on_save")])
def test_one_process_may_save_a_model_that_is_the_mean(loops: Loops, tmp_path: Path, mixing: str, event: str) -> None:
    replicas = run(loops, 2, saved_by_the_first, str(tmp_path), mixing, event)
    assert_close(load_file(tmp_path / "alone" / "model.safetensors"), mean_of(replicas))


def adapted(rank: int, folder: str, adaptive: bool, resume: str | None) -> Values:
    """LoRA with the best checkpoint loaded at the end, or AdaLoRA, which zeroes singular values after every step."""

    class Allocating(transformers.TrainerCallback):
        def on_optimizer_step(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
            model.base_model.update_and_allocate(state.global_step)

    shared: dict[str, Any] = {"target_modules": ["c_attn"], "fan_in_fan_out": True, "task_type": "CAUSAL_LM"}
    schedule: dict[str, Any] = {"init_r": 4, "target_r": 2, "tinit": 1, "tfinal": 1, "deltaT": 1, "total_step": 6}
    config = peft.AdaLoraConfig(**shared, **schedule) if adaptive else peft.LoraConfig(**shared, r=2)
    options = {"eval_strategy": "no", "save_strategy": "no"} if adaptive else {"load_best_model_at_end": True}
    after: list[Values] = []
    try:
        model = peft.get_peft_model(hf_loops.build(), config)
        decentralized(transformers.Trainer, mixing="gossip", **WAITS)(
            model=model,
            args=hf_loops.arguments(folder, **options),
            train_dataset=hf_loops.texts(48, 1),
            eval_dataset=hf_loops.texts(4, 2),
            callbacks=[hf_loops.Tracked(after), *[Allocating()] * adaptive],
        ).train(resume_from_checkpoint=resume)
        return after[-1]
    finally:
        hf_loops.forget()


def test_a_checkpoint_of_an_adapter_has_no_frozen_weights(loops: Loops, tmp_path: Path) -> None:
    whole = run(loops, 2, adapted, str(tmp_path), False, None)
    checkpoint = tmp_path / "checkpoint-3"
    own = torch.load(checkpoint / "shoal-rank-1-of-2.pt", weights_only=True)["model"]
    assert len(own) == len(load_file(checkpoint / "adapter_model.safetensors")) and all("lora_" in name for name in own)
    assert distance(*whole) > 1e-4
    for found, expected in zip(run(loops, 2, adapted, str(tmp_path), False, str(checkpoint)), whole, strict=True):
        assert_close(found, expected, atol=0)


def test_adalora_keeps_its_budget(loops: Loops, tmp_path: Path) -> None:
    for found in run(loops, 2, adapted, str(tmp_path), True, None):
        assert sum(int(value.count_nonzero()) for name, value in found.items() if "lora_E" in name) == 4


@pytest.mark.parametrize(
    ("missing", "words"),
    [("transformers", "transformers is not installed"), (None, "RuntimeError: operator torchvision::nms")],
)
def test_a_failed_import_names_its_cause(missing: str | None, words: str) -> None:
    """transformers wraps any failure of a lazy import in a `ModuleNotFoundError` without a name."""
    with pytest.raises(UserError, match=words), wrapping.importing("transformers", extra="hf"):
        raise ModuleNotFoundError("Could not import module", name=missing) from RuntimeError(
            "operator torchvision::nms"
        )


def merged(rank: int) -> None:
    config = peft.LoraConfig(target_modules=["0"], r=2, init_lora_weights=False)
    model = peft.get_peft_model(oracles.model(), config)
    with oracles.wrap(model, torch.optim.SGD(model.parameters()), "gossip") as ddp:
        before = oracles.values(model)
        plain = ddp.mean_model().merge_and_unload()
        oracles.assert_close(oracles.values(model), before)
        torch.testing.assert_close(oracles.loss(plain, rank, 0), oracles.loss(model, rank, 0))


def test_merging_an_adapter_into_the_mean_model_leaves_the_training_model_alone(loops: Loops) -> None:
    run(loops, 2, merged)
