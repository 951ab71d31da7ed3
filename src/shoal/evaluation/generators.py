"""Evaluates a model that writes text: its greedy answers are compared with those in the data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import islice

from shoal.core.prompts import Prompting
from shoal.core.tasks import load_task
from shoal.data.accounting import escaped
from shoal.data.chat.replies import ParsedReply
from shoal.data.tasks.store import Rows
from shoal.errors import UserError
from shoal.evaluation.judging import answer_scores, reward_scores
from shoal.evaluation.metrics import Score
from shoal.evaluation.overlap import count_overlap, overlap_notes
from shoal.evaluation.references import Reference, calls_of, references_of
from shoal.evaluation.results import BASE, TRAINED, Evaluation, Prediction, examples_of
from shoal.evaluation.samples import NoAnswersError, Samples, run_corpus, shuffled
from shoal.inference.answer_weights import Use
from shoal.inference.answering import Answerer, ModelSource, limited, prompting_of
from shoal.inference.local_model import LocalModel
from shoal.job import Job
from shoal.models.generation.decoding import Prompt
from shoal.rewards.functions import RewardFailed, RewardFunctions
from shoal.runtime.loop.chat_session import missing_base
from shoal.runtime.rollouts.scoring import call_for, trainer_state
from shoal.tasks._base import Question
from shoal.utils.progress import Tell
from shoal.utils.text import plural

LIMIT = 200
LONGER = 1.5
EXTRA_TOKENS = 16
"""An answer may always be that much longer than the longest reference."""
LOOP_TOKENS = 16
LOOPS = 3
"""An answer is stuck if it has written its last `LOOP_TOKENS` this often."""
Scores = dict[str, dict[str, Score]]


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
    answerer = source.answerer(Use.EVALUATION)
    prompting = limited(prompting, job, answerer)
    notes = list[str]()
    questions = _fitting(questions, prompting.context, notes)
    references = references_of(samples, questions, prompting)
    overlap = count_overlap(job, samples.dataset, [*questions], tell)
    notes += overlap_notes(overlap, len(questions))
    prompts = [ids for ids, _ in questions.values()]
    limits = [max_tokens] if max_tokens else _default_limits(job, prompting, questions)
    models = models_of(job, answerer, notes)
    order = reversed(models)  # the trained model is loaded, and the base model may have to replace it
    answers = {model: _answers_within(limits, answerer, prompting, prompts, model, tell) for model in order}
    answers = {model: answers[model] for model in models}
    replies = dict[str, list[ParsedReply]]()
    for model in models:
        replies[model] = [prompting.reply(ids, each.tokens) for ids, each in zip(prompts, answers[model], strict=True)]
        notes += _cut_off(model, answers[model])
    scores = _answer_scores(job, replies, references, tell)
    if job.grpo.rewards:
        rows = [samples.dataset[index] for index in questions]
        rewards = _reward_scores(job, prompting, rows, answers, max_tokens or job.grpo.max_tokens, notes, tell)
        scores = {model: rewards.get(model, {}) | scores[model] for model in scores}
    if not scores[TRAINED]:
        hint = "; ".join(notes) or "name records like those of training"
        raise UserError(f"the {samples.name} data has no answers, and no reward applies", key="DATA", hint=hint)
    predictions = [
        Prediction(
            input=prompting.tokenizer.decode(ids),
            reference=references[k].text,
            **{model: _text(replies[model][k]) for model in replies},
        )
        for k, ids in enumerate(prompts)
    ]
    steps = sorted({answer.step for answer in answers[TRAINED]})
    if len(steps) > 1:
        notes.append(f"the run went on training, so the answers are from steps {steps[0]:,} to {steps[-1]:,}")
    evaluation = Evaluation(
        data=samples.name,
        step=steps[-1],
        samples=len(predictions),
        available=available,
        overlap=overlap,
        scores=scores,
        notes=notes,
        examples=examples_of(predictions),
    )
    return evaluation, predictions


def _questions(job: Job, samples: Samples, limit: int) -> tuple[dict[int, Question], int]:
    """At most `limit` random questions by their indices, in the order of the data, and the number that it has."""
    every = load_task(job).questions(samples.dataset)
    numbered = ((index, every[index]) for index in shuffled(len(every)))
    chosen = sorted(islice(((index, each) for index, each in numbered if each is not None and each[0]), limit))
    if not chosen:
        hint = "name records that have them"
        raise NoAnswersError(f"the {samples.name} data has no prompts with answers", key="DATA", hint=hint)
    return dict(chosen), len(every) if len(chosen) == limit else len(chosen)


def _fitting(questions: Mapping[int, Question], context: int, notes: list[str]) -> dict[int, Question]:
    fitting = {index: question for index, question in questions.items() if len(question[0]) < context}
    if len(fitting) < len(questions):
        problem = f"{plural(len(questions) - len(fitting), 'prompt')} did not fit into {context:,} tokens"
        if not fitting:
            raise UserError(problem, key="DATA", hint="name data with shorter prompts")
        notes.append(f"left out: {problem}")
    return fitting


def models_of(job: Job, answerer: Answerer, notes: list[str]) -> list[str]:
    """The names of the models that are scored. `BASE` is the model with which the run has started."""
    if not (job.model.pretrained or job.model.weights):
        return [TRAINED]
    if not isinstance(answerer, LocalModel) and (problem := missing_base(job)):
        notes.append(problem)
        return [TRAINED]
    if job.model.adapt.initial is not None:
        notes.append("the base model includes the adapter from which the run has started")
    return [BASE, TRAINED]


def _default_limits(job: Job, prompting: Prompting, questions: Mapping[int, Question]) -> list[int]:
    """What most answers need, and the limit of ``shoal chat``. Many base models would repeat themselves up to that."""
    longest = max(len(answer) for _, answer in questions.values())
    usual = max(int(LONGER * longest) + EXTRA_TOKENS, job.grpo.max_tokens)
    return [usual, max(usual, prompting.max_tokens)]


def _answers_within(
    limits: Sequence[int],
    answerer: Answerer,
    prompting: Prompting,
    prompts: Sequence[Sequence[int]],
    model: str,
    tell: Tell,
) -> list[_Answer]:
    """An answer that reaches one of the `limits` is written again with the next, unless it is stuck."""
    answers = [_Answer(ending="length") for _ in prompts]
    for limit in limits:
        requests = {}
        for index, answer in enumerate(answers):
            request = prompting.prompt(prompts[index], limit)
            if answer.ending == "length" and request.max_tokens > len(answer.tokens) and not _is_stuck(answer.tokens):
                requests[index] = request
        for index, answer in zip(requests, _answers(answerer, [*requests.values()], model, tell), strict=True):
            answers[index] = answer
    return answers


def _is_stuck(tokens: Sequence[int]) -> bool:
    last = tokens[-LOOP_TOKENS:]
    return sum(tokens[start : start + LOOP_TOKENS] == last for start in range(len(tokens))) >= LOOPS


def _answers(answerer: Answerer, prompts: Sequence[Prompt], model: str, tell: Tell) -> list[_Answer]:
    """Prompts of similar lengths are asked together, so that little is padded."""
    answers = [_Answer() for _ in prompts]
    order = sorted(range(len(prompts)), key=lambda index: len(prompts[index].ids))
    activity = f"answers of the {model} model"
    done = 0
    tell(done, len(prompts), activity)
    for start in range(0, len(order), answerer.most_answers):
        batch = order[start : start + answerer.most_answers]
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


def _text(reply: ParsedReply) -> str:
    return "\n".join([reply.answer.strip(), *calls_of(reply)]).strip()


def _cut_off(model: str, answers: Sequence[_Answer]) -> list[str]:
    long = [answer.tokens for answer in answers if answer.ending == "length"]
    lengths = [len(tokens) for tokens in long if not _is_stuck(tokens)]
    counts = {
        f"at {max(lengths, default=0):,} tokens (--max-tokens)": len(lengths),
        "while repeating itself (--max-tokens)": len(long) - len(lengths),
        "for lack of time (run.wait_deadline)": sum(answer.ending == "time" for answer in answers),
    }
    return [f"cut off {cause}: {plural(n, 'answer')} of the {model} model" for cause, n in counts.items() if n]


def _counted[T](items: Sequence[T], activity: str, tell: Tell) -> Iterator[T]:
    for done, item in enumerate(items):
        tell(done, len(items), activity)
        yield item


def _answer_scores(
    job: Job, replies: Mapping[str, Sequence[ParsedReply]], references: Sequence[Reference], tell: Tell
) -> Scores:
    scores: Scores = {}
    with closing(RewardFunctions(job.base, job.grpo.deadline)) as functions:
        for model in replies:
            pairs = [*zip(replies[model], references, strict=True)]
            try:
                scores[model] = answer_scores(_counted(pairs, f"scores of the {model} model", tell), functions)
            except RewardFailed as failure:
                raise UserError(f"the comparison of numbers {failure}") from None
    return scores


def _reward_scores(
    job: Job,
    prompting: Prompting,
    samples: Sequence[Rows],
    answers: Mapping[str, Sequence[_Answer]],
    max_tokens: int,
    notes: list[str],
    tell: Tell,
) -> Scores:
    """As in training, rewards see `max_tokens` of an answer. If one fails, the other scores are still reported."""
    if remote := job.grpo.remote_functions:
        notes.append(f"left out: {', '.join(remote)}, which this machine was not allowed to run")
    state = trainer_state(job, answers[TRAINED][-1].step, len(run_corpus(job).train))
    scores: Scores = {}
    with closing(RewardFunctions(job.base, job.grpo.deadline)) as functions:
        for model in answers:
            pairs = zip(samples, answers[model], strict=True)
            calls = [call_for(prompting, sample, [answer.tokens[:max_tokens]], state) for sample, answer in pairs]
            try:
                scores[model] = reward_scores(job, _counted(calls, f"rewards of the {model} model", tell), functions)
            except RewardFailed as failure:
                notes.append(escaped(f"the rewards are left out: {failure}"))
                return {}
            if count := sum(len(answer.tokens) > max_tokens for answer in answers[model]):
                cause = f"for the rewards, as in training, at {max_tokens:,} tokens (--max-tokens)"
                notes.append(f"cut off {cause}: {plural(count, 'answer')} of the {model} model")
    return scores
