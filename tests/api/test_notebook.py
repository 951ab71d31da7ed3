"""The example notebook in a real Jupyter kernel, with a miniature in place of its model."""

import json
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from api.kernels import started_kernel
from shoal.api.display import MOST_POINTS, curve, progress_bar
from task_jobs import save_model

pytestmark = pytest.mark.system

NOTEBOOK = Path(__file__).parents[2] / "examples" / "hosted-gpu" / "shoal.ipynb"
MINIATURE = """
MODEL = "model"
STEPS = 10**6
PROMPT = "name a fish"
records = [{"question": f"name a {'very ' * n}fish", "answer": "a cod ."} for n in range(40)]
"""


@pytest.fixture
def kernel(tmp_path):
    with started_kernel(tmp_path) as kernel:
        yield kernel


@pytest.mark.timeout(600)
def test_the_example_is_trained_interrupted_resumed_evaluated_and_asked(kernel, tmp_path):
    save_model(tmp_path / "model", "llama", num_hidden_layers=1)
    cells = [cell for cell in json.loads(NOTEBOOK.read_text())["cells"] if cell["cell_type"] == "code"]
    results = []
    for cell in cells:
        source = "".join(cell["source"])
        tags = cell["metadata"].get("tags", [])
        if any(tag.startswith("needs-") for tag in tags):
            continue
        if "parameters" in tags:
            source += MINIATURE
        if "training" in tags:
            interrupted = kernel.run(source, interrupt_at="training loss")
            assert interrupted["error"] == "KeyboardInterrupt", interrupted["text"]
            (summary,) = (json.loads(path.read_text()) for path in tmp_path.glob("runs/*/*/summary.json"))
            assert summary["status"] == "stopped" and 0 < summary["step"] < summary["steps"]
            kernel.run(f"STEPS = {summary['step'] + 150}")
        results.append(kernel.run(source))
        assert results[-1]["error"] is None, results[-1]["text"]
    _, training, evaluation, answer, export = results
    assert f"from step {summary['step']}" in training["text"] and "tokens/s  sent" not in training["text"]
    assert re.search(r'<progress value="(\d+)" max="\1".*held-out loss', training["html"][-1])
    assert re.search(r"exact match .* 100\.0%", evaluation["text"]) and answer["result"] == "'a cod .'"
    assert "export" in export["result"] and any(tmp_path.glob("runs/*/1/export/adapter_config.json"))


@pytest.mark.quick
def test_a_long_curve_is_thinned_and_ends_with_its_last_finite_value():
    history = [{"step": step, "loss": 1 / step} for step in range(1, 5001)]
    history.append({"step": 5001, "loss": float("inf")})
    picture = ElementTree.fromstring(curve(history))
    (line,) = picture.findall("{*}polyline")
    assert len(line.attrib["points"].split()) <= MOST_POINTS and "training loss 0.0002" in "".join(picture.itertext())


@pytest.mark.quick
def test_the_text_of_a_peer_stays_text_in_the_progress_bar():
    status = {"step": 1, "steps": 2, "time_left_s": None, "activity": "waiting for <script>"}
    assert "waiting for &lt;script&gt;" in progress_bar(status, has_ended=False)
