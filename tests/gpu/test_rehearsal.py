"""An 8B model's whole path on each typical machine, in miniature: see `gpu.scale_model`."""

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

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

__all__ = ["machines", "started"]

STEPS = 100
STOPPED_AT = 50
SETTLED_AT = 10
RUN = "runs/records/1"
QUESTION = "w3 w4 w5"
ANSWER_TOKENS = 8
CASES = {
    **{name: (name, ()) for name in typical.MACHINES},
    **{f"{name} exact": (name, (typical.EXACT,)) for name in typical.STREAMING},
    "3060-32 offloading": ("3060-32", (typical.EXACT, 'memory={name="window", activations="0 B"}')),
}
"""The last one offloads activations, as the real shapes do with exact weights."""
IN_CI = "3060-windows exact"
"""It streams, within a budget of pinned memory, and answers in nf4."""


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

    def __init__(self, folder, machine):
        self.folder = folder
        self.programs = []
        self._code = (
            f"from gpu import scale_model; scale_model.install({machine!r})\nfrom shoal.cli.main import main; main()"
        )

    def start(self, *words):
        environment = {name: value for name, value in os.environ.items() if name != "SHOAL_DEVICE"}
        argv = [sys.executable, "-c", self._code, *map(str, words)]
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
def home(inputs, tmp_path, machine):
    for path in inputs.iterdir():
        (tmp_path / path.name).symlink_to(path)
    home = Home(tmp_path, machine)
    yield home
    for program in home.programs:
        program.kill()


def train(home, settings):
    """The summary of a run that is stopped halfway and resumed."""
    words = ["finetune", "model", "records.jsonl", "--steps", STEPS, "--json"]
    words += [f"--set={setting}" for setting in (scale_model.RANK, "run.threads=1", *settings)]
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


def check_memory(entries):
    """What is held between steps stays at its level of the first steps."""
    assert {entry["step"] for entry in entries} >= {*range(1, STEPS + 1)}
    for kind in ("card", "main", "pinned"):
        settled = max(entry[kind][0] for entry in entries if entry["step"] <= SETTLED_AT)
        assert max(entry[kind][0] for entry in entries) <= 1.01 * settled, kind


def case(name):
    return pytest.param(*CASES[name], id=name, marks=[] if name == IN_CI else [pytest.mark.slow])


@pytest.mark.parametrize(("machine", "settings"), [*map(case, CASES)])
def test_a_typical_machine_trains_resumes_answers_and_exports(home, machine, settings):
    exact = typical.EXACT in settings
    summary = train(home, settings)
    assert (summary["status"], summary["step"]) == ("done", STEPS)
    assert [path.name for path in home.folder.glob("*.toml")] == ["records.toml"]
    check_memory(home.entries())
    frozen = load(home.folder / RUN / "job.toml").model.adapt.frozen
    assert frozen == ("published" if exact or machine == "4090" else "nf4")
    is_pinned = any(entry["pinned"][0] for entry in home.entries())
    assert is_pinned == (exact or machine == "laptop")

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

    home.run("export", RUN, "--out", "adapter")
    home.run("export", RUN, "--merge", "--out", "merged")
    assert (home.folder / "adapter/adapter_model.safetensors").is_file()
    merged = transformers.AutoModelForCausalLM.from_pretrained(home.folder / "merged")
    base = transformers.AutoModelForCausalLM.from_pretrained(home.folder / "model")
    assert not torch.equal(*(model.model.layers[0].mlp.up_proj.weight for model in (merged, base)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "friend", "refused"), [("4090", "3060-windows", "3060-16"), ("colab", "3060-16", None)]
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
