"""Chooses the source, the task and the fields of a fine-tuning job from its model and its data together.

Where the data can be read in several ways, or a field that looks like a target would be ignored, nothing is chosen: the
error gives the command for each reading.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.core.tasks import saved_task, suggested_task, task_of
from shoal.data import conversion, formats
from shoal.data.accounting import Accounting
from shoal.data.content import plain
from shoal.data.formats import columnar
from shoal.data.listing import kind_of
from shoal.data.records import Forms
from shoal.data.records.names import ANSWERS, PROMPTS, SYSTEMS, preference_pair
from shoal.data.splits import find_splits
from shoal.data.tasks import fields
from shoal.data.tasks.image_folders import are_splits, find_images, is_image, repeated_subfolders
from shoal.data.tokenizer import has_tokenizer
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.job.model import NEXT_TOKEN
from shoal.preparation import corpus_choices, model_kinds
from shoal.preparation.corpus_choices import OTHER_ANSWERS, SHARDS
from shoal.preparation.data_contents import Choices, Contents, SampledFile, ambiguous, sample_record_files, shown
from shoal.utils import toml
from shoal.utils.system import command_line
from shoal.utils.text import plural


@dataclass(frozen=True, slots=True, kw_only=True)
class Invocation:
    """What the user has typed.

    Args:
        overrides: as given to ``--set``.
        class_names: by field, the names of the classes that records in memory have as numbers.
        options: the other words of the command.
    """

    model: str
    data: Sequence[str]
    overrides: Sequence[str]
    class_names: Mapping[str, Sequence[str]]
    options: Sequence[str] = ()

    def command(self, *options: str, data: Sequence[str] | None = None) -> str:
        """The same command with further `options`, or with other `data`."""
        settings = [word for override in self.overrides for word in ("--set", override)]
        return command_line(["shoal", "finetune", self.model, *(data or self.data), *self.options, *settings, *options])

    def with_data(self, data: Sequence[str]) -> str:
        return self.command(data=data)

    def with_fields(self, names: Sequence[str], *options: str) -> str:
        return self.command(*options, "--set", f"data.fields={toml.inline([*names])}")


def interpret(job: Job, invocation: Invocation, *, source: str | None) -> Choices:
    """``data.source``, and for records what follows from their fields. What `job` has set is taken into account.

    Args:
        job: with any source, unless the user has given one.
        source: the one that the user has given.

    Raises:
        UserError: the model suits no task, or it is not clear what to learn.
    """
    config = published.configuration(job)
    is_built_in = ":" not in job.model.task and job.model.task != "custom" and job.model.loss == NEXT_TOKEN
    if is_built_in:
        model_kinds.check_kind(config)
    saved = saved_task(config)
    choices: Choices = {}
    if source is None:
        choices = _source(job, invocation, saved)
        source = choices["data.source"][0]
    elif source == SHARDS:
        choices = corpus_choices.shard_choices(job, invocation.with_data)
    if source == "images" and is_built_in:
        _check_image_folders(job, invocation)
        choices |= _image_classes(job, invocation)
    files = _record_files(job) if source == "records" and is_built_in else []
    if not files:
        return choices
    if job.grpo.rewards and saved != "causal-lm":
        raise UserError("only a causal language model can learn from rewards", key=model_kinds.KEY, hint="name one")
    task = task_of(job) if job.grpo.rewards else job.model.task
    if task == "auto":
        task = _task(job, invocation, saved, files)
    if job.data.fields is None and task in ("causal-lm", "seq2seq", "masked-lm"):
        choices |= _fields(job, invocation, task, files)
    if task == "classification":
        choices |= _class_names(job, invocation, files[0])
    return choices | {"model.task": (task, "")}


# ------------------------------------------------------------------------------------------------------------ source


def _source(job: Job, invocation: Invocation, saved: str) -> Choices:
    if corpus_choices.local_files(job) != job.data.files:
        return corpus_choices.shard_choices(job, invocation.with_data)
    takes_images = saved == "image-classification" or job.model.task == "image-classification"
    contents = Contents.of(job.data.files, is_data=is_image if takes_images else kind_of(SHARDS, job.data.fields))
    images = contents.images
    has_most_images = len(images) > max(len(contents.tables), len(contents.texts))
    if images and (takes_images or (_has_image_processor(job) and has_most_images)):
        return {"data.source": ("images", plural(len(images), "image"))}
    if takes_images:
        hint = "name a folder with a subfolder of images for each class"
        raise UserError("the model classifies images, and there are none", key="DATA", hint=hint)
    if contents.has_only_images:
        contents.listing.warn(Path.cwd())
        hint = 'name an image model, such as "microsoft/resnet-50"'
        raise UserError("these are images, and the model reads text", key="DATA", hint=hint)
    are_records = contents.holds_records(job, invocation.data, invocation.with_data)
    if corpus_choices.is_corpus(job, contents, has_records=are_records):
        return corpus_choices.shard_choices(job, invocation.with_data)
    if are_records:
        return {"data.source": ("records", f"{plural(len(contents.tables), 'file')} of records")}
    return {"data.source": ("files", f"{plural(contents.text_count, 'file')} of plain text")}


def reads_images(job: Job) -> bool:
    """Whether the model learns from the images of records that also have text."""
    if "image-classification" in (job.model.task, saved_task(published.configuration(job))):
        return True
    return _has_image_processor(job) and not has_tokenizer(published.model_folder(job))


def _has_image_processor(job: Job) -> bool:
    return (published.model_folder(job) / "preprocessor_config.json").is_file()


def _check_image_folders(job: Job, invocation: Invocation) -> None:
    if job.data.labels is not None:
        return
    _refuse_images_without_classes(job)
    for name in invocation.data:
        if (layout := repeated_subfolders(Path(name).expanduser())) is None:
            continue
        outer, inner = layout
        problem = f"the folders in {name} have the same subfolders, so either may be the classes"
        folders = [str(Path(name, folder)) for folder in outer]
        readings = {
            f"predict {_listed(inner)}": invocation.command(data=folders),
            f"predict {_listed(outer)}": invocation.command("--set", f"data.labels={toml.inline(outer)}"),
        }
        raise ambiguous(problem, readings)


def _refuse_images_without_classes(job: Job) -> None:
    """Competitions publish flat folders ``train`` and ``test``, with the classes in a table."""
    images = find_images(job.data.files, None, job.base, Accounting(), validates=False)
    classes = sorted({image.label for image in images})
    if not classes or (len(classes) > 1 and not are_splits(classes)):
        return
    folder = images[0].path.parent
    tables = [path for each in (folder, folder.parent) for path in sorted(each.glob("[!.]*")) if formats.reader(path)]
    table = next((path for path in tables if re.search("train|label|metadata", path.name, re.IGNORECASE)), None)
    if table is None and len(classes) == 1:  # loading reports it
        return
    problem = f"the images are in {_listed(classes)}, and not in a folder for each class"
    if tables:
        problem += f"; labels in a table such as {shown(table or tables[0])} are not read"
    hint = "move each image into a subfolder that is named after its class; if these are classes, set data.labels"
    raise UserError(problem, key="DATA", hint=hint)


def _image_classes(job: Job, invocation: Invocation) -> Choices:
    """The classes of a dataset's images keep their order."""
    classes = invocation.class_names
    label = conversion.class_field(classes, classes)
    if label is None or not all(conversion.is_converted_folder(Path(path)) for path in job.data.files):
        return {}
    names = list(dict.fromkeys(classes[label]))
    return {"data.labels": (names, f'the names of the numbers in "{label}"')} if len(names) > 1 else {}


def _listed(names: Sequence[str]) -> str:
    quoted = [json.dumps(name, ensure_ascii=False)[:40] for name in names[:4]]
    return ", ".join(quoted) + (", …" if len(names) > len(quoted) else "")


# -------------------------------------------------------------------------------------------------------------- task


def _record_files(job: Job) -> list[SampledFile]:
    paths = find_splits(job.data.files, job.data.validation, job.base, held_out=0.0).train
    return sample_record_files(paths, job)


def _task(job: Job, invocation: Invocation, saved: str, files: Sequence[SampledFile]) -> str:
    by_task = dict[str, SampledFile]()
    for file in files:
        by_task.setdefault(suggested_task(saved, file.records, job.data.fields), file)
    if len(by_task) > 1:
        problem = f"{' and '.join(file.name for file in by_task.values())} suit different tasks"
        readings = {f'train for "{task}"': invocation.command(data=[file.name]) for task, file in by_task.items()}
        raise ambiguous(problem, readings)
    (task,) = by_task
    purpose = model_kinds.other_purpose(published.configuration(job), published.model_folder(job))
    if purpose is not None and not _classifies_texts(task, files[0], job.data.fields):
        hint = "it can become a text classifier, given a text and a label, or learn text with --task masked-lm"
        raise UserError(f"this is {purpose}, which Shoal does not train as such", key=model_kinds.KEY, hint=hint)
    return task


def _classifies_texts(task: str, file: SampledFile, given: Sequence[str] | None) -> bool:
    """Whether the records have one label each, and not one for every token."""
    if task != "classification":
        return False
    try:
        label = fields.labelled_fields(file.records, file.name, given)[-1]
    except UserError:
        return False
    return not any(isinstance(record.get(label), list | dict) for record in file.records)


def _class_names(job: Job, invocation: Invocation, file: SampledFile) -> Choices:
    label = fields.labelled_fields(file.records, file.path.name, job.data.fields)[-1]
    names = invocation.class_names.get(label) or columnar.class_names(file.path, label)
    return {"data.labels": ([*names], f'the names of the numbers in "{label}"')} if names and len(names) > 1 else {}


# ------------------------------------------------------------------------------------------------------------ fields


def _fields(job: Job, invocation: Invocation, task: str, files: Sequence[SampledFile]) -> Choices:
    """``data.fields``, if a file has an answer that its names alone would leave out."""
    forms = [_form(job, invocation, task, file) for file in files]
    for file, form in zip(files, forms, strict=True):
        if form is None:
            continue
        if others := [other for other in files if not {*form} <= {*other.filled}]:
            readings = {f"learn {each.name}": invocation.command(data=[each.name]) for each in (file, others[0])}
            raise ambiguous(f"{file.name} and {others[0].name} have different fields", readings)
        return {"data.fields": (form, "the prompt, and then the answer that is learned")}
    return {}


def _form(job: Job, invocation: Invocation, task: str, file: SampledFile) -> list[str] | None:
    """The fields to read in `file`; None if they are recognised by themselves."""
    known_pair = None if task == "masked-lm" else fields.source_and_target(file.records)
    if known_pair is not None and task == "seq2seq":
        return None
    try:
        forms = Forms(file.records, file.path.name, text_only=True)  # loading refuses the rest
    except UserError as error:
        if known_pair is not None:
            return [*known_pair]
        raise _with_commands(error, invocation, file) from None
    fitting = max(map(forms.fitting, file.records), key=len)
    if len(fitting) > 1:
        raise _several_forms(invocation, file, fitting)
    if not fitting or preference_pair(tuple(file.filled)) is not None:
        return None
    form = [*fitting[0]]
    unused = [name for name in file.filled if name not in form]
    answers = [name for name in unused if plain(name) in (*ANSWERS, *OTHER_ANSWERS)]
    if len(form) > 1:
        if answers:
            raise _several_forms(invocation, file, [form, *((*form[:-1], answer) for answer in answers)])
        return None
    if _has_answers_inside(forms, file):
        return None
    return _with_target(job, invocation, task, file, text=form[0], answers=answers)


def _has_answers_inside(forms: Forms, file: SampledFile) -> bool:
    """Whether the records are conversations with something to learn."""
    try:
        samples = [forms.read(record).sample for record in file.records]
    except ValueError:  # loading reports it
        return True
    return any(sample is not None and not isinstance(sample, str) for sample in samples)


def _with_target(
    job: Job, invocation: Invocation, task: str, file: SampledFile, *, text: str, answers: Sequence[str]
) -> list[str] | None:
    """The fields of records that have the single field `text` beside possible targets."""
    is_task_given = job.model.task != "auto"
    prompt = next((name for name in file.filled if plain(name) in PROMPTS), text)
    answers = [name for name in answers if name in fields.text_fields(file.records) or plain(name) not in fields.LABELS]
    if task != "masked-lm" and len(answers) == 1:
        side = [name for name in file.filled if plain(name) in (*SYSTEMS, "history")]
        return [*side, prompt, answers[0]]
    if task != "masked-lm" and answers:
        raise _several_forms(invocation, file, [(prompt, answer) for answer in answers])
    targets = [*answers, *(name for name in file.filled if plain(name) in fields.LABELS)]
    if is_task_given or not targets:
        return None
    readings = {
        f"predict {_listed(targets[:1])}": invocation.with_fields([text, targets[0]], "--task", "classification"),
        f"learn only {_listed([text])}": invocation.with_fields([text]),
    }
    raise ambiguous(f"{file.name} has {_listed(targets[:1])}, which would be ignored", readings, key="data.fields")


def _several_forms(invocation: Invocation, file: SampledFile, forms: Sequence[Sequence[str]]) -> UserError:
    readings = {f"learn {_listed(form[-1:])} after {_listed(form[:-1])}": form for form in forms if len(form) > 1}
    readings |= {f"learn {_listed(form)}": form for form in forms if len(form) == 1}
    commands = {purpose: invocation.with_fields(form) for purpose, form in readings.items()}
    return ambiguous(f"it is not clear which fields of {file.name} to train on", commands, key="data.fields")


def _with_commands(error: UserError, invocation: Invocation, file: SampledFile) -> UserError:
    """`error` about fields with unknown names, with a command for each reading if there are few."""
    texts = fields.text_fields(file.records)
    if len(texts) == 1:
        return _several_forms(invocation, file, [texts])
    return _several_forms(invocation, file, [texts, texts[::-1]]) if len(texts) == 2 else error
