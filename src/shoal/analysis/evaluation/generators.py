"""Evaluates a model that writes text: its greedy answers are compared with those in the data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile

from shoal.analysis.evaluation.metrics import answer_scores
from shoal.analysis.evaluation.results import BASE, TRAINED, Evaluation, Prediction, examples_of
from shoal.analysis.evaluation.samples import Samples, shuffled
from shoal.core.prompts import Prompting
from shoal.core.tasks import load_task
from shoal.data.detokenizer import Detokenizer
from shoal.errors import UserError
from shoal.job import Job
from shoal.models.decoding import BATCH, Prompt
from shoal.runtime.launch.answering import Answerer, LocalModel, ModelSource, limited, prompting_of
from shoal.tasks._base import Question
from shoal.utils.text import plural

LIMIT = 200
LONGER = 1.5
EXTRA_TOKENS = 16
"""By default an answer may be that much longer than the longest reference."""
Tell = Callable[[int, int, str], None]


@dataclass(slots=True)
class _Answer:
    tokens: list[int] = field(default_factory=list[int])
    ending: str = ""
    step: int = 0


def evaluate(
    source: ModelSource, samples: Samples, tell: Tell, *, limit: int | None, max_tokens: int | None
) -> tuple[Evaluation, list[Prediction]]:
    """Evaluate at most `limit` of the `samples`.

    Raises:
        UserError: they have no prompts with answers, or the model cannot answer.
    """
    job = source.prepared.job
    questions, available = _questions(job, samples, limit or LIMIT)
    prompting = prompting_of(job)
    tell(0, 0, "loading the model")
    answerer = source.answerer(prefers_active_run=False)
    prompting = limited(prompting, job, answerer)
    notes = []
    fitting = [question for question in questions if len(question[0]) < prompting.context]
    if len(fitting) < len(questions):
        problem = f"{plural(len(questions) - len(fitting), 'prompt')} did not fit into {prompting.context:,} tokens"
        if not fitting:
            raise UserError(problem, key="DATA", hint="name data with shorter prompts")
        notes.append(f"left out: {problem}")
    max_tokens = max_tokens or int(LONGER * max(len(answer) for _, answer in fitting)) + EXTRA_TOKENS
    prompts = [prompting.prompt(ids, max_tokens) for ids, _ in fitting]
    models = [TRAINED]
    if job.model.pretrained or job.model.weights:
        if isinstance(answerer, LocalModel) or job.model.adapt.name != "none":
            models = [BASE, TRAINED]
        else:
            notes.append("the run has trained all weights, so its workers do not hold the base model")
    answers = {model: _answers(answerer, prompts, model, tell) for model in models}
    texts = {model: [_text(prompting, answer.tokens) for answer in answers[model]] for model in models}
    references = [_text(prompting, answer) for _, answer in fitting]
    predictions = [
        Prediction(input=prompting.tokenizer.decode(ids), reference=references[k], **{m: texts[m][k] for m in models})
        for k, (ids, _) in enumerate(fitting)
    ]
    steps = sorted({answer.step for answer in answers[TRAINED]})
    if len(steps) > 1:
        notes.append(f"the run went on training, so the answers are from steps {steps[0]:,} to {steps[-1]:,}")
    evaluation = Evaluation(
        data=samples.name,
        step=steps[-1],
        samples=len(predictions),
        available=available,
        scores={model: answer_scores(texts[model], references) for model in models},
        notes=[*notes, *(note for model in models for note in _cut_off(model, answers[model], max_tokens))],
        examples=examples_of(predictions),
    )
    return evaluation, predictions


def _questions(job: Job, samples: Samples, limit: int) -> tuple[list[Question], int]:
    """At most `limit` random questions, in the order of the data, and the number that it has."""
    every = load_task(job).questions(samples.dataset)
    numbered = ((index, every[index]) for index in shuffled(len(every)))
    chosen = sorted(islice(((index, each) for index, each in numbered if each is not None and each[0]), limit))
    if not chosen:
        hint = "name records that have them; for plain text, the run's summary has the held-out loss"
        raise UserError(f"the {samples.name} data has no prompts with answers", key="DATA", hint=hint)
    return [question for _, question in chosen], len(every) if len(chosen) == limit else len(chosen)


def _answers(answerer: Answerer, prompts: Sequence[Prompt], model: str, tell: Tell) -> list[_Answer]:
    """Prompts of similar lengths are asked together, so that little is padded."""
    answers = [_Answer() for _ in prompts]
    order = sorted(range(len(prompts)), key=lambda index: len(prompts[index].ids))
    activity = f"answers of the {model} model"
    done = 0
    tell(done, len(prompts), activity)
    for start in range(0, len(order), BATCH):
        batch = order[start : start + BATCH]
        with closing(answerer([replace(prompts[index], base=model == BASE) for index in batch])) as replies:
            for reply in replies:
                answer = answers[batch[reply.index]]
                if reply.token is not None:
                    answer.tokens.append(reply.token)
                if reply.ending:
                    answer.ending = reply.ending
                    answer.step = reply.step
                    done += 1
                tell(done, len(prompts), reply.waiting or activity)
    return answers


def _text(prompting: Prompting, tokens: Sequence[int]) -> str:
    """The answer up to its end token. An encoder-decoder's may begin with special tokens."""
    tokenizer = prompting.tokenizer
    while prompting.translates and tokens and tokens[0] in tokenizer.begin:
        tokens = tokens[1:]
    text = Detokenizer(tokenizer, ())
    for token in takewhile(lambda token: token not in prompting.ends, tokens):
        text.add(token)
    return text.whole().strip()


def _cut_off(model: str, answers: Sequence[_Answer], max_tokens: int) -> list[str]:
    counts = Counter(answer.ending for answer in answers)
    causes = {"length": f"at {max_tokens:,} tokens (--max-tokens)", "time": "for lack of time (run.wait_deadline)"}
    return [
        f"cut off {cause}: {plural(counts[ending], 'answer')} of the {model} model"
        for ending, cause in causes.items()
        if counts[ending]
    ]
