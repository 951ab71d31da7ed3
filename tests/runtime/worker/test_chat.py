"""Answers through the stages of a run equal those of `transformers` on its export, and leave training as it was."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from runtime.worker.test_best_checkpoint import overfit
from runtime.worker.test_module_stages import plan_of
from runtime.worker.test_published_stages import CONFIGS, DECODER, FEW_ADAPTERS, LORA, SMALL, published
from shoal import cluster as clusters
from shoal.core.world import Peer, World
from shoal.elastic.stages import placement
from shoal.errors import ShoalError
from shoal.export.export import export, newest
from shoal.job import Job
from shoal.models.generation.decoding import Decoder, Prompt
from shoal.runtime.loop import chat_session
from shoal.runtime.loop.chat_session import Reply
from shoal.runtime.loop.epoch_loop import Training
from shoal.runtime.worker import Outcome, RunFolder, work
from shoal.simulation.virtual.faults import Crash, Fault
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
peft = pytest.importorskip("peft", reason="needs shoal[hf]")

PROMPT = Prompt(ids=tuple(b"a shoal"), max_tokens=5, context=32)
LEARNS = ("run.steps=2", "run.sample=0", 'optimizer={name="adamw", lr=0.05}', "run.eval_batches=1")
KINDS = {
    **CONFIGS,
    "bloom": ("bloom", {**SMALL, "tie_word_embeddings": False}),
    "lfm2": ("lfm2", {**DECODER, "layer_types": ["conv", "full_attention", "conv"]}),
}
IN_CI = ("llama", "gemma2", "bloom", "lfm2")


@dataclass
class User:
    """A mailbox whose prompts are there once `ready` holds, and whose user gives up after `patience` tokens each."""

    prompts: list[Prompt] = field(default_factory=list)
    ready: Callable[[], bool] = lambda: True
    patience: int = 1000
    answers: list[list[Reply]] = field(default_factory=list)

    def take(self) -> Any:
        if not self.prompts or not self.ready() or (self.answers and not self._has_last_answer()):
            return None
        self.answers.append([])
        return SimpleNamespace(prompts=[self.prompts.pop(0)], reply=self.reply, wanted=self.wanted)

    def _has_last_answer(self) -> bool:
        return any(reply.ending or reply.error or not self.wanted() for reply in self.answers[-1][-1:])

    def reply(self, reply: Reply) -> None:
        self.answers[-1] += [] if reply.waiting else [reply]

    def wanted(self) -> bool:
        return len(self.answers[-1]) < self.patience

    @property
    def done(self) -> bool:
        return not self.prompts and bool(self.answers) and self._has_last_answer()

    @property
    def tokens(self) -> list[list[int | None]]:
        return [[reply.token for reply in answer] for answer in self.answers]


@dataclass
class BatchUser(User):
    """Asks all its prompts in one request."""

    def take(self) -> Any:
        if not self.prompts or not self.ready():
            return None
        asked, self.prompts = self.prompts, []
        self.answers = [[] for _ in asked]
        return SimpleNamespace(prompts=asked, reply=self.reply, wanted=self.wanted)

    def reply(self, reply: Reply) -> None:
        self.answers[reply.index] += [] if reply.waiting else [reply]

    @property
    def done(self) -> bool:
        return not self.prompts and all(answer and answer[-1].ending for answer in self.answers)


def lively(job_file: Path, folder: Path, kind: str, *more: str, layers: int = 2) -> Job:
    """A job whose model has weights so large that every token depends on its context."""
    name, settings = KINDS[kind]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(CONFIGS, kind, (name, {**settings, "init_std" if name == "opt" else "initializer_range": 0.5}))
        return published(job_file, folder / "model", kind, *LEARNS, *more, num_hidden_layers=layers)


def generated(model: Any, prompt: Prompt = PROMPT) -> list[int]:
    ids = torch.tensor([prompt.ids])
    settings = {"max_new_tokens": prompt.max_tokens, "do_sample": False, "eos_token_id": None}
    return model.generate(input_ids=ids, attention_mask=torch.ones_like(ids), **settings)[0, ids.shape[1] :].tolist()


def exported(job: Job, folder: RunFolder, step: int | None = None) -> Any:
    out = export(job, newest(folder.checkpoints, step), folder.root / "out", layout="huggingface").path
    load = transformers.AutoModelForCausalLM.from_pretrained
    if job.model.adapt.name == "none":
        return load(out, dtype=torch.float32)
    return peft.PeftModel.from_pretrained(load(job.model.pretrained, dtype=torch.float32), out)


def serve(job: Job, folder: RunFolder, workers: int, user: User) -> Simulation:
    """Train, then answer the prompts of `user` at the second worker."""
    plan = plan_of(job, workers)
    kinds = list[str]()
    user.ready = lambda: "serving" in kinds

    def program(world: World) -> Any:
        mailbox = user if world.me == plan.peers[1] else User()
        options = {"mailbox": mailbox, "serve": True, "tell": lambda report: kinds.append(report.kind)}
        return work(world, job, plan, folder=folder, should_stop=lambda: user.done or world.now() > 60, **options)

    simulation = Simulation(clusters.local(workers, islands=2), seed=0, threads=1)
    simulation.run(program, peers=plan.peers)
    return simulation


@pytest.mark.system
@pytest.mark.parametrize("kind", [pytest.param(k, marks=[] if k in IN_CI else [pytest.mark.slow]) for k in KINDS])
def test_three_stages_answer_like_transformers_with_and_without_the_adapter(
    job_file: Path, tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = lively(job_file, tmp_path, kind, LORA, "batch.size=2", layers=3)
    folder = RunFolder(tmp_path / "run").make()
    decoders = []

    def recorded_decoder(*args: Any, **options: Any) -> Decoder:
        decoders.append(Decoder(*args, **options))
        return decoders[-1]

    monkeypatch.setattr(chat_session, "Decoder", recorded_decoder)
    simulation = serve(job, folder, 3, user := User([PROMPT, replace(PROMPT, base=True)]))
    model = exported(job, folder)
    trained = generated(model)
    with model.disable_adapter():
        assert user.tokens == [trained, generated(model)] and trained != generated(model)
    held = [[n for n, layer in enumerate(d._cache.layers) if layer.keys.is_floating_point()] for d in decoders[:3]]
    assert [n for stage in held for n in stage] == [0, 1, 2] and max(map(len, held)) < 3
    spans = [span for trace in simulation.traces.values() for span in trace.spans if span.lane == "send"]
    later = [span.args["bytes"] for span in spans if span.name == "chat-pass" and span.args["part"][2]]
    assert max(later) == 4 * SMALL["hidden_size"]  # one token in float32


@pytest.mark.system
def test_a_fully_trained_model_answers_and_bad_prompts_do_not_end_the_run(job_file: Path, tmp_path: Path) -> None:
    job = lively(job_file, tmp_path, "gpt2")
    folder = RunFolder(tmp_path / "run").make()
    endless = replace(PROMPT, max_tokens=5000, context=5000)
    too_long = replace(PROMPT, ids=(1,) * 40, context=64)  # for its table of 32 positions
    serve(
        job,
        folder,
        2,
        user := User([replace(PROMPT, base=True), replace(PROMPT, ids=(256,)), too_long, PROMPT, endless]),
    )
    errors = [answer[-1].error for answer in user.answers]
    assert "base model" in errors[0] and "vocabulary" in errors[1] and "IndexError" in errors[2]
    assert "at most 4,096 tokens" in errors[4]
    assert user.tokens[3] == generated(exported(job, folder))


@pytest.mark.system
@pytest.mark.parametrize("kind", ["llama", "gemma2", "gpt2", "bloom"])
def test_stages_answer_a_batch_as_transformers_answers_each_prompt(job_file: Path, tmp_path: Path, kind: str) -> None:
    target = {"gpt2": "c_attn", "bloom": "query_key_value"}.get(kind, "v_proj")
    settings = (f'model.adapt.targets=["{target}"]', 'run.precision="float64"', "batch.size=2", "run.steps=1")
    job = lively(job_file, tmp_path, kind, LORA, *settings)
    folder = RunFolder(tmp_path / "run").make()
    texts = {b"a": 3, b"a shoal": 5, b"of herring swims": 1, b"cod": 4}
    prompts = [replace(PROMPT, ids=tuple(text), max_tokens=length) for text, length in texts.items()]
    simulation = serve(job, folder, 3, user := BatchUser([*prompts]))
    model = exported(job, folder).double()
    assert user.tokens == [generated(model, prompt) for prompt in prompts]
    spans = [span for trace in simulation.traces.values() for span in trace.spans if span.name == "chat-pass"]
    passes = 1 + max(span.args["part"][2] for span in spans)
    assert passes == (sum if kind in ("bloom", "gemma2") else max)(texts.values())  # no positions; eager attention


CLUSTER = flat(4, latency=1e-2, bandwidth=2e6, flops=1e6, memory_bandwidth=2e8)
A, B, C, D = CLUSTER.peers


@dataclass
class Pool:
    """Three stages and a spare, the member `D`."""

    job: Job
    root: Path
    outcomes: dict[Peer, Outcome] = field(default_factory=dict)
    serving_since: float = 0.0

    def run(self, users: dict[Peer, User], *, server: Peer = "", faults: Sequence[Fault] = (), **options: Any) -> Pool:
        plan = placement.planned(self.job, replace(CLUSTER, devices=CLUSTER.devices[:3]))

        async def program(world: World) -> None:
            def tell(report: Any) -> None:
                self.serving_since = self.serving_since or world.now() * (report.kind == "serving")

            def should_stop() -> bool:
                assert world.now() < 300, "the run does not end"
                return world.me == server and all(user.done for user in users.values())

            settings = {
                "mailbox": users.get(world.me, User()),
                "serve": world.me == server,
                "cluster": CLUSTER,
                **options,
            }
            folder = RunFolder(self.root / world.me).make()
            self.outcomes[world.me] = await work(
                world, self.job, plan, folder=folder, tell=tell, should_stop=should_stop, **settings
            )

        deadlines: dict[str, Any] = {"peer_deadline": 0.5, "wait_deadline": 60.0}
        Simulation(CLUSTER, faults=faults, open=True, seed=0, threads=1, **deadlines).run(program, peers=CLUSTER.peers)
        return self

    def model(self, step: int | None = None) -> Any:
        return exported(self.job, RunFolder(self.root / A), step)


@pytest.fixture
def pooled(job_file: Path, tmp_path: Path) -> Job:
    return lively(
        job_file,
        tmp_path,
        "llama",
        LORA,
        FEW_ADAPTERS,
        "run.steps=4",
        "run.checkpoint_every=1",
        "run.keep=4",
        layers=3,
    )


@pytest.mark.system
def test_members_and_spares_get_answers_between_steps_and_training_is_unchanged(pooled: Job, tmp_path: Path) -> None:
    quiet = Pool(pooled, tmp_path / "quiet").run({})
    begun = (tmp_path / "asked" / A / "checkpoints" / "step-00000001").exists
    users = {peer: User([replace(PROMPT, ids=tuple(peer.encode()))], begun) for peer in (A, C, D)}
    users[B] = User([replace(PROMPT, max_tokens=10**6)], begun, patience=2)
    with_prompts = Pool(pooled, tmp_path / "asked").run(users)
    assert {p: o.digest for p, o in with_prompts.outcomes.items()} == {p: o.digest for p, o in quiet.outcomes.items()}
    assert with_prompts.outcomes[A].seconds < quiet.outcomes[A].seconds + 100  # the abandoned answer was cancelled
    for peer in (A, C, D):
        (answer,) = users[peer].answers
        wanted = generated(with_prompts.model(answer[0].step), replace(PROMPT, ids=tuple(peer.encode())))
        assert users[peer].tokens == [wanted] and 0 < answer[0].step < 4


@pytest.mark.system
def test_requests_join_a_long_answer_of_a_pool_between_its_tokens(pooled: Job, tmp_path: Path) -> None:
    pool = Pool(pooled, tmp_path)
    long = replace(PROMPT, max_tokens=40, context=64)
    short = replace(long, ids=tuple(b"of herring swims in the sea"), max_tokens=3)
    formatted = replace(long, stop=(0,), grammar='start: "cod"')
    first = User([long], lambda: pool.serving_since > 0)
    later = [User([prompt], lambda: any(first.answers)) for prompt in (short, formatted, replace(long, grammar="?"))]
    overtaken = []

    def reply_to_first(reply: Reply) -> None:
        User.reply(first, reply)
        overtaken.append(all(user.done for user in later))

    first.reply = reply_to_first
    both = SimpleNamespace(take=lambda: first.take() or later[0].take(), done=True)
    pool.run({D: both, A: later[1], B: later[2], "only awaited": first}, server=D)
    model = pool.model()
    assert (first.tokens, later[0].tokens) == ([generated(model, long)], [generated(model, short)])
    assert later[1].tokens == [[*b"cod", 0]] and "cannot be enforced" in later[2].answers[0][0].error
    assert overtaken[-2]


@pytest.mark.system
def test_a_pool_answers_although_one_member_reaches_the_pause_seconds_late(
    pooled: Job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance = Training.advance

    async def advance_slowly(training: Training) -> None:
        await advance(training)
        world = training.parts.trainer.pipeline.world
        if world.me == B:
            await world.sleep(5.0)

    monkeypatch.setattr(Training, "advance", advance_slowly)
    user = User([PROMPT], (tmp_path / A / "checkpoints" / "step-00000001").exists)
    pool = Pool(pooled, tmp_path).run({A: user})
    assert len(user.tokens[0]) == PROMPT.max_tokens
    assert {outcome.step for outcome in pool.outcomes.values()} == {4}
    assert pool.outcomes[A].seconds < 60  # no wait has run into its deadline


@pytest.mark.system
@pytest.mark.parametrize("server", [D, pytest.param(A, marks=pytest.mark.slow)])
def test_a_pool_serves_after_its_last_step_survives_a_failure_and_resumes_to_serve(
    pooled: Job, tmp_path: Path, server: Peer
) -> None:
    pool = Pool(pooled, tmp_path / "first")
    pool.run({server: (user := User([PROMPT], lambda: pool.serving_since > 0))}, server=server)
    wanted = generated(pool.model())
    assert user.tokens == [wanted] and sorted(pool.outcomes) == [A, B, C, D]

    hurt = Pool(pooled, tmp_path / "hurt")
    long = replace(PROMPT, max_tokens=200)
    user = User([long, PROMPT], lambda: hurt.serving_since > 0)
    hurt.run({server: user}, server=server, faults=[Crash(peer=B, at=pool.serving_since + 1)])
    broken, again = user.answers
    assert len(broken) > 1 and broken[-1].error.startswith(f"{B} failed during the answer")
    assert [reply.token for reply in again] == wanted

    resumed = Pool(pooled, tmp_path / "first").run({C: (user := User([PROMPT]))}, server=server, resume=True)
    assert user.tokens == [wanted] and resumed.outcomes[C].step == 4


@pytest.mark.system
@pytest.mark.parametrize("adapter", [(LORA, FEW_ADAPTERS), ('model.adapt={name="none"}',)], ids=["lora", "full"])
def test_a_pool_that_has_stopped_early_answers_with_its_best_model(
    job_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adapter: tuple[str, ...]
) -> None:
    overfit(monkeypatch, after=1)
    job = lively(
        job_file, tmp_path, "llama", *adapter, "run.steps=9", "batch.size=2", "run.eval_every=1", "run.patience=2"
    )
    pool = Pool(job, tmp_path / "pool")
    pool.run({D: (user := User([PROMPT], lambda: pool.serving_since > 0))}, server=D)
    assert {(outcome.step, outcome.stopped) for outcome in pool.outcomes.values()} == {(3, False)}
    assert user.answers[0][0].step == 1
    assert user.tokens == [generated(pool.model(1))] != [generated(pool.model(3))]
    quiet = Pool(job, tmp_path / "quiet").run({})
    assert pool.outcomes[A].digest == quiet.outcomes[A].digest


@pytest.mark.system
def test_a_failed_stage_of_a_fixed_run_is_named(job_file: Path, tmp_path: Path) -> None:
    job = lively(job_file, tmp_path, "llama", LORA, FEW_ADAPTERS)
    cluster = replace(CLUSTER, devices=CLUSTER.devices[:2])
    user = User([replace(PROMPT, max_tokens=10**6)])
    plan = placement.planned(job, cluster)
    simulation = Simulation(cluster, faults=[Crash(peer=B, at=1.0)], seed=0, threads=1)
    with pytest.raises(ShoalError):
        simulation.run(lambda w: work(w, job, plan, mailbox=user if w.me == A else User(), last_step=-1, serve=True))
    assert user.answers[0][-1].error.startswith(f"{B} failed during the answer")
