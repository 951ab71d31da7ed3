"""Fine-tuning 8B and pretraining 560M parameters on typical machines, in miniature: see `gpu.scale_model`."""

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
import torch
import transformers

import forks
from cli.test_joining import machines, started, until
from gpu import scale_model, typical
from shoal.job import load
from shoal.job.tables.mixing import USUAL_BUCKET

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

__all__ = ["machines", "started"]

STEPS = 100
STOPPED_AT = 50
SETTLED_AT = 10
RUN = "runs/records/1"
QUESTION = "w3 w4 w5"
ANSWER_TOKENS = 8
CASES = {
    **{name: (name, ()) for name in (*typical.MACHINES, *typical.SEVERAL_CARDS, "mac-16")},
    **{f"{name} exact": (name, (typical.EXACT,)) for name in typical.STREAMING},
    "3060-32 offloading": ("3060-32", (typical.EXACT, 'memory={name="window", activations="0 B"}')),
}
"""The last one offloads activations, as the real shapes do with exact weights."""
IN_CI = "3060-windows exact"
"""It streams, within a budget of pinned memory, and answers in nf4."""
USED_CARDS = {"kaggle": {0, 1}, "3070+3060": {0, 1}, "3060+4090": {1}}
PINNING = ("laptop", "3070+3060")
"""The machines that stream even in nf4."""
PINNED_MESSAGE_BYTES = 1e9 / scale_model.SCALE
"""Between steps, a worker that streams nothing pins less."""
FEW_STEPS = 2


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    config = typical.write_outline(folder / "model", scale_model.SHAPES)
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "model")
    typical.write_records(folder / "records.jsonl", 400, scale_model.NARROWER)
    return folder


class Home:
    """Runs commands on one machine."""

    def __init__(self, folder, machine, scale=scale_model.SCALE):
        self.folder = folder
        self.programs = []
        self.prelude = f"from gpu import scale_model; scale_model.install({machine!r}, {scale})\n"

    def start(self, *words):
        environment = {name: value for name, value in os.environ.items() if name != "SHOAL_DEVICE"}
        argv = [sys.executable, "-c", f"{self.prelude}from shoal.cli.main import main; main()", *map(str, words)]
        self.programs.append(forks.Program(argv, cwd=self.folder, environment=environment))
        return self.programs[-1]

    def finish(self, program, status=0):
        """Its output and its notices."""
        out, err = program.communicate(timeout=600)
        logs = "".join(log.read_text() for log in self.folder.glob(f"{RUN}/logs/*"))
        assert [entry["refused"] for entry in self.entries() if "refused" in entry] == [], err + logs
        assert program.returncode == status, err + logs
        return out, " ".join(err.split())

    def run(self, *words):
        return self.finish(self.start(*words))

    def entries(self):
        log = self.folder / scale_model.LOG
        return [*map(json.loads, log.read_text().splitlines())] if log.exists() else []


@pytest.fixture
def scale():
    return scale_model.SCALE


@pytest.fixture
def home(inputs, tmp_path, machine, scale):
    for path in inputs.iterdir():
        (tmp_path / path.name).symlink_to(path)
    home = Home(tmp_path, machine, scale)
    yield home
    for program in home.programs:
        program.kill()


def finetuning_words(steps, *settings):
    words = ["finetune", "model", "records.jsonl", "--steps", steps, "--json"]
    return words + [f"--set={setting}" for setting in (scale_model.RANK, "run.threads=1", *settings)]


def train(home, settings):
    """The summary of a run that is stopped halfway and resumed."""
    words = finetuning_words(STEPS, *settings)
    first = home.start(*words)
    for line in first.stdout:
        report = json.loads(line)
        if report["kind"] == "step" and report["step"] >= STOPPED_AT:
            first.send_signal(signal.SIGINT)
            break
    home.finish(first, status=130)
    assert STOPPED_AT <= home.entries()[-1]["step"] < STEPS
    out, _ = home.run(*words, "--resume")
    return json.loads(out.splitlines()[-1])


def serve(home):
    """The answers to simultaneous requests, and the server's notices."""
    server = home.start("serve", RUN, "--port", 0, "--json")
    line = server.stdout.readline()
    assert line, server.communicate()[1]
    client = openai.OpenAI(base_url=json.loads(line)["url"], api_key="unused", max_retries=0)

    def ask(_):
        messages = [{"role": "user", "content": QUESTION}]
        return client.chat.completions.create(model="any", messages=messages, max_tokens=ANSWER_TOKENS)

    with ThreadPoolExecutor(4) as pool:
        answers = [*pool.map(ask, range(4))]
    server.send_signal(signal.SIGINT)
    return answers, home.finish(server, status=130)[1]


def by_card(entries):
    return {index: [entry for entry in entries if entry["index"] == index] for index in {e["index"] for e in entries}}


def check_memory(entries):
    """What a worker holds between steps stays at its level of the first steps.

    With several workers, a buffer of their sum now and then outlives its step, so the least of a few steps counts.
    """
    workers = by_card(entries)
    window = 1 if len(workers) == 1 else 3
    for own in workers.values():
        assert {entry["step"] for entry in own} >= {*range(1, STEPS + 1)}
        for kind in ("card", "main", "pinned"):
            held = [entry[kind][0] for entry in own]
            settled = max(entry[kind][0] for entry in own if entry["step"] <= SETTLED_AT)
            levels = [min(held[start : start + window]) for start in range(len(held) - window + 1)]
            assert max(levels) <= 1.01 * settled, kind


def check_workers(name, entries):
    """The expected cards have trained, and their workers' peaks fit into the main memory together."""
    machine = typical.ALL_MACHINES[name]
    workers = by_card(entries)
    assert workers.keys() == USED_CARDS.get(name, {0})
    kinds = ("main", "card") if machine.is_mac else ("main",)
    tensor_bytes = sum(max(entry[kind][1] for entry in own) for own in workers.values() for kind in kinds)
    runtime_bytes = scale_model.PROCESS_BYTES + scale_model.DRIVER_BYTES + machine.is_mac * scale_model.CONTEXT_BYTES
    assert scale_model.SCALE * tensor_bytes + len(workers) * runtime_bytes <= scale_model.main_bytes(machine)


def case(name):
    return pytest.param(*CASES[name], id=name, marks=[] if name == IN_CI else [pytest.mark.slow])


@pytest.mark.parametrize(("machine", "settings"), [*map(case, CASES)])
def test_a_typical_machine_trains_resumes_answers_and_exports(home, machine, settings):
    exact = typical.EXACT in settings
    summary = train(home, settings)
    assert (summary["status"], summary["step"]) == ("done", STEPS)
    assert [path.name for path in home.folder.glob("*.toml")] == ["records.toml"]
    check_memory(home.entries())
    check_workers(machine, home.entries())
    frozen = load(home.folder / RUN / "job.toml").model.adapt.frozen
    assert frozen == ("published" if exact or "4090" in machine else "nf4")
    pins_weights = any(entry["pinned"][0] > PINNED_MESSAGE_BYTES for entry in home.entries())
    assert pins_weights == (exact or machine in PINNING)

    out, notices = home.run("evaluate", RUN, "--max-tokens", ANSWER_TOKENS, "--json")
    scores = json.loads(out)["scores"]
    assert "Stand-in" in notices
    assert scores["trained"]["token F1"]["value"] > scores["base"]["token F1"]["value"] + 0.5

    out, notices = home.run("chat", RUN, QUESTION, "--max-tokens", ANSWER_TOKENS, "--json")
    assert "Stand-in" in notices
    assert json.loads(out)["text"].startswith(typical.ANSWER_WORD)

    answers, notices = serve(home)
    assert "Stand-in" in notices
    assert all(answer.choices[0].message.content.startswith(typical.ANSWER_WORD) for answer in answers)

    for options in (("--out", "adapter"), ("--merge", "--out", "merged")):
        out, notices = home.run("export", RUN, *options)
        assert "checked it" in out, notices
    assert (home.folder / "adapter/adapter_model.safetensors").is_file()
    merged = transformers.AutoModelForCausalLM.from_pretrained(home.folder / "merged")
    base = transformers.AutoModelForCausalLM.from_pretrained(home.folder / "model")
    assert not torch.equal(*(model.model.layers[0].mlp.up_proj.weight for model in (merged, base)))


def train_briefly(home):
    out, _ = home.run(*finetuning_words(FEW_STEPS, "run.sample=0", "run.eval_batches=1"))
    assert json.loads(out.splitlines()[-1])["status"] == "done"


@pytest.mark.parametrize("machine", ["3070+3060", "mac-16"])
def test_unequal_cards_and_a_mac_take_their_first_steps(home, machine):
    train_briefly(home)
    check_workers(machine, home.entries())


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["mac-8"])
def test_a_small_mac_is_refused_with_the_size_of_a_model_that_fits(home):
    _, notices = home.finish(home.start(*finetuning_words(STEPS)), status=2)
    assert "take a model of at most" in notices


@pytest.mark.slow
@pytest.mark.parametrize("scale", [scale_model.SCALE // 64])
@pytest.mark.parametrize("machine", typical.OCCUPIED)
def test_a_machine_without_room_for_the_runtime_is_refused_before_it_starts(home):
    """At this scale the model is small, so that its tensors alone would fit."""
    _, notices = home.finish(home.start(*finetuning_words(FEW_STEPS)), status=2)
    assert "memory" in notices
    assert not (home.folder / RUN).exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "friend", "refused"),
    [("4090", "3060-windows", "3060-16"), ("colab", "3060-16", None), ("kaggle", "3070+3060", None)],
)
def test_unequal_machines_train_together(inputs, machines, started, monkeypatch, host, friend, refused):
    """The first friend streams the host's exact weights, and the second has shorter rows than its host."""
    monkeypatch.delenv("SHOAL_DEVICE", raising=False)
    homes = {name: machines(name) for name in filter(None, (host, friend, refused))}

    def start(name, *words):
        prelude = f"from gpu import scale_model; scale_model.install({name!r})\n"
        started.append(homes[name].start(*words, "--name", f"pc-{name}", "--json", prelude=prelude))
        return started[-1]

    settings = (
        scale_model.RANK,
        "run.threads=1",
        "mixing.name=adaptive",
        "mixing.period=4",
        'run.peer_deadline="30 s"',
    )
    words = [inputs / "model", inputs / "records.jsonl", "--steps", 100_000, *(f"--set={each}" for each in settings)]
    hosting = start(host, "finetune", *words, "--host")
    invitation = until(hosting, "invitation")
    assert invitation["needs"].startswith("a friend needs a GPU with")
    if refused:
        _, err = start(refused, "join", invitation["invitation"]).communicate()
        assert "more main memory" in err
        assert "model.adapt.frozen=nf4" in err
    joining = start(friend, "join", invitation["invitation"])
    first = until(joining, "step")
    last = [until(joining, "step") for _ in range(3)][-1]
    assert last["loss"] < first["loss"]
    for name, program in ((friend, joining), (host, hosting)):
        program.send_signal(signal.SIGINT)
        _, err = program.communicate()
        assert program.returncode == 130, err
        entries = Home(homes[name].home, name).entries()
        assert len(entries) > 2 * SETTLED_AT
        assert [entry for entry in entries if "refused" in entry] == []
        check_workers(name, entries)


PRETRAINING_STEPS = 14
COMPILING = "compiling the model's blocks, which may take a minute"


def pretraining_words(folder, *settings, model=scale_model.PRETRAINING):
    """Those of the command. A step has fewer micro-batches than the real one, which changes no memory."""
    (folder / "text.txt").write_text("".join(f"{n} times {n % 13} is {n * (n % 13)}\n" for n in range(20_000)))
    own = [f"{key}={value}" for key, value in model.items()]
    own += ["run.threads=1", "run.log_every=1", "run.eval_batches=2", "run.sample=2"]
    own += ["plan.fuse_time=0 s", f"mixing.bucket={USUAL_BUCKET // scale_model.NARROWER**2} B"]
    dial = ["--size", 560_000_000 // scale_model.PRETRAINING_SCALE, "--tokenizer", "bytes"]
    return ["pretrain", "text.txt", *dial, "--json", *(f"--set={each}" for each in (*own, *settings))]


def check_pretraining(reports, entries, note):
    (start,) = [report for report in reports if report["kind"] == "start"]
    assert start["parameters"] == pytest.approx(560e6 / scale_model.PRETRAINING_SCALE, rel=0.02)
    assert [report["text"] for report in reports if "compil" in report.get("text", "")] == [note]
    losses = [report["loss"] for report in reports if report["kind"] == "step"]
    assert losses[-1] < losses[0]
    assert [entry for entry in entries if "refused" in entry] == []
    for kind in ("card", "main", "pinned"):
        held = [entry[kind][0] for entry in entries[-PRETRAINING_STEPS:]]
        assert len(held) > SETTLED_AT
        assert max(held) <= 1.01 * max(held[:SETTLED_AT]), kind


@pytest.mark.slow
def test_an_rtx_3060_pretrains_alone(tmp_path):
    """As with the real shapes, the state is lean, and the blocks are compiled and not checkpointed."""
    home = Home(tmp_path, "3060-16", scale_model.PRETRAINING_SCALE)
    try:
        out, _ = home.run(*pretraining_words(tmp_path, "batch.size=4"), "--steps", PRETRAINING_STEPS)
    finally:
        home.programs[0].kill()
    *reports, summary = map(json.loads, out.splitlines())
    assert summary["status"] == "done"
    assert not load(tmp_path / "runs/text/1/job.toml").plan.recompute
    check_pretraining(reports, home.entries(), COMPILING)


@pytest.mark.slow
def test_two_rtx_3060_pretrain_with_streamed_deltas(machines, started, monkeypatch):
    """Their state is lean. They use the outer momentum and the owners of a larger group, which take memory."""
    monkeypatch.delenv("SHOAL_DEVICE", raising=False)
    host = "3060-32"
    friend = "3060-windows"
    computers = {name: machines(name) for name in (host, friend)}
    homes = {name: Home(each.home, name, scale_model.PRETRAINING_SCALE) for name, each in computers.items()}
    reports = {host: [], friend: []}

    def start(name, *words):
        started.append(computers[name].start(*words, "--name", f"pc-{name}", prelude=homes[name].prelude))
        return started[-1]

    mixing = ("mixing.name=adaptive", "mixing.period=4", "mixing.momentum=0.5", 'run.peer_deadline="30 s"')
    words = pretraining_words(homes[host].folder, "batch.size=16", *mixing)
    hosting = start(host, *words, "--steps", 100_000, "--host")
    read(hosting, reports[host], "invitation", 1)
    joining = start(friend, "join", reports[host][-1]["invitation"], "--json")
    read(joining, reports[friend], "step", PRETRAINING_STEPS)
    for name, program in ((friend, joining), (host, hosting)):
        program.send_signal(signal.SIGINT)
        out, err = program.communicate()
        assert program.returncode == 130, err
        reports[name] += map(json.loads, out.splitlines()[:-1])
        assert any(report.get("received_bytes") for report in reports[name])
        check_pretraining(reports[name], homes[name].entries(), COMPILING)


def read(program, reports, kind, count):
    """Add the reports of `program` to `reports`, until `count` of them are of this kind."""
    while sum(report["kind"] == kind for report in reports) < count:
        line = program.stdout.readline()
        assert line, program.communicate()[1]
        reports.append(json.loads(line))
