"""The ``README.md`` of an export, in the format of the Hugging Face Hub. It names no file or folder of this machine."""

from __future__ import annotations

import json
import re
import string
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.data.hub_datasets.names import PinnedDataset
from shoal.export.loading_code import LoadingCode
from shoal.export.task_scores import TaskScores
from shoal.job import published
from shoal.job.phases import Phase, is_own_model, is_phase, trains_own_model
from shoal.models import heads
from shoal.tasks import Task
from shoal.utils.text import Table, plural

LISTED_CLASSES = 100
_MARKS = re.compile(r"[\\`*_{}\[\]<>|&~$:@]")
_PIPELINES = {
    heads.TEXT_CLASSIFIER: "text-classification",
    heads.IMAGE_CLASSIFIER: "image-classification",
    heads.MASKED_LM: "fill-mask",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCard:
    """What is known of an exported model.

    Args:
        base: the name and commit of the pretrained model, if it is on the Hub.
        licence: the fields that name the licence: the one that the user has given, or else that of its card.
        is_adapter: the export holds only an adapter.
        is_plain: it is a file with the model's ``state_dict``.
        datasets, validation: those on the Hub among the data that it was trained and evaluated on.
        system: the system prompt of training.
        held_out_losses: by step.
        contributors: the members that have given a name, each with its share of the work if that is known.
        parameters: of the whole model.
        phases: those of its pretraining, also in earlier runs.
        code: loads the export; None if that takes the job's own code.
    """

    task: Task
    step: int
    base: tuple[str, str | None] | None
    licence: Mapping[str, object]
    is_adapter: bool
    is_plain: bool
    datasets: Sequence[PinnedDataset]
    validation: Sequence[PinnedDataset]
    labels: Sequence[str]
    system: str | None
    held_out_losses: Mapping[int, float]
    contributors: Sequence[tuple[str, float | None]] = ()
    parameters: int = 0
    phases: Sequence[Phase] = ()
    scores: TaskScores | None = None
    code: LoadingCode | None = None

    def text(self, repository: str | None = None) -> str:
        """The card in the export's folder, or in a `repository` on the Hub."""
        sections = [self._metadata(), f"# {self.task.job.name}", self._introduction()]
        if self.code is not None:
            sections.append(f"```python\n{self.code.text(repository)}\n```")
        sections += ["## Training", self._training()]
        if self.phases:
            sections += ["## Pretraining", self._phases()]
        if self.scores is not None:
            method = "From lm-evaluation-harness, with standard errors. Chance is the score of guessing."
            sections += ["## Scores", method, _markdown(self.scores.table())]
        if self.contributors:
            sections += ["## Contributors", "These members trained the model together:", self._contributors()]
        if self.labels:
            names = [json.dumps(label, ensure_ascii=False) for label in self.labels[:LISTED_CLASSES]]
            sections += ["## Classes", f"The model has {len(self.labels):,} outputs, which begin with:"]
            sections.append(_quoted("\n".join(names)))
        if self.system is not None:
            sections += ["## System prompt", "The model was trained with this system prompt:", _quoted(self.system)]
        return "\n\n".join(sections) + "\n"

    def _metadata(self) -> str:
        fields = dict[str, object]()
        if not self.is_plain:
            fields["library_name"] = "peft" if self.is_adapter else "transformers"
        if self.base is not None:
            fields["base_model"] = self.base[0]
        fields |= self.licence
        if self.datasets:
            fields["datasets"] = list(dict.fromkeys(dataset.repository for dataset in self.datasets))
        if (pipeline := self._pipeline()) is not None:
            fields["pipeline_tag"] = pipeline
        fields["tags"] = ["shoal", "lora"] if self.is_adapter else ["shoal"]
        return "\n".join(["---", *(f"{key}: {json.dumps(value)}" for key, value in fields.items()), "---"])

    def _pipeline(self) -> str | None:
        task = self.task
        if task.head is not None:
            return _PIPELINES.get(task.head)
        return "text-generation" if task.causal else None

    def _introduction(self) -> str:
        job = self.task.job
        if trains_own_model(job) and not self.is_plain:
            return (
                "This is a base model that was pretrained from scratch with Shoal. It continues texts of up to"
                f" {published.context_length(job):,} tokens, and follows no instructions. Load it with `transformers`."
                " For llama.cpp, export it with `shoal export --gguf`, since its converter refuses new tokenizers."
            )
        if job.model.pretrained is None:
            return "This model was trained with Shoal."
        base = "a model that was pretrained with Shoal" if is_own_model(job) else "a model that is not on the Hub"
        if self.base is not None:
            name, commit = self.base
            base = f"`{name}`" if commit is None else f"`{name}` at `{commit}`"
        terms = "The licence of that model applies."
        if self.is_adapter:
            return f"This is a LoRA adapter for {base}, trained with Shoal. {terms} Load it with `peft`."
        loader = "safetensors.torch.load_file" if self.is_plain else "transformers"
        trained = "pretrained further" if is_phase(job) else "fine-tuned"
        return f"This is a version of {base} that was {trained} with Shoal. {terms} Load it with `{loader}`."

    def _training(self) -> str:
        job = self.task.job
        adapt = job.model.adapt
        rows = {
            "task": self.task.name,
            "parameters": f"{self.parameters:,}",
            "trained": "all weights" if adapt.name == "none" else f"LoRA of rank {adapt.rank}",
            "length": f"{plural(self.step, 'step')} of {plural(job.batch.size, 'sample')}",
            "optimizer": f"{job.optimizer.name}, with a peak learning rate of {job.optimizer.lr:g}",
        }
        for label, datasets in (("dataset", self.datasets), ("held-out data", self.validation)):
            if datasets:
                rows[label] = ", ".join(f"`{dataset}`" for dataset in datasets)
        name = f"held-out {self.task.objective or 'loss'}"
        for label, step in ((f"{name} before training", 0), (name, self.step)):
            if (loss := self.held_out_losses.get(step)) is not None:
                rows[label] = f"{0.0 - loss if self.task.objective else loss:.4f}"
        return "\n".join(["| | |", "|---|---|", *(f"| {label} | {text} |" for label, text in rows.items())])

    def _phases(self) -> str:
        rows = [
            [
                str(number),
                f"{phase.tokens:,}",
                f"{phase.sequence:,}",
                ", ".join(f"{name} ({share:.1%})" for name, share in phase.sources.items()),
                "" if phase.bits_per_byte is None else f"{phase.bits_per_byte:.4f}",
                ", ".join(phase.members),
            ]
            for number, phase in enumerate(self.phases, 1)
        ]
        table = Table(["phase", "tokens", "context", "sources", "held-out bits per byte", "members"], rows)
        table = table if any(phase.members for phase in self.phases) else table.without("members")
        total = f"Shoal has pretrained it on {sum(phase.tokens for phase in self.phases):,} tokens."
        return f"{total} Each phase was evaluated on its own sources.\n\n{_markdown(table)}"

    def _contributors(self) -> str:
        rows = [
            f"| {_literal(name)} | {'' if share is None else f'{share:.1%}'} |" for name, share in self.contributors
        ]
        return "\n".join(["| member | share of the work |", "|---|---:|", *rows])


def _markdown(table: Table) -> str:
    """Its cells stay text. Marks that mean nothing within a cell are not escaped, so that the source is readable."""
    rows = [[_MARKS.sub(r"\\\g<0>", " ".join(cell.split())) for cell in row] for row in table.rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in (table.head, ["---"] * len(table.head), *rows))


def _literal(line: str) -> str:
    """Markdown that shows `line` as it is."""
    return re.sub(f"[{re.escape(string.punctuation)}]", r"\\\g<0>", line)


def _quoted(text: str) -> str:
    """An indented code block, which nothing in `text` can end."""
    return textwrap.indent("\n".join(text.splitlines()), "    ", lambda line: True)
