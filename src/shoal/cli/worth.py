"""``shoal worth``: predict what friends are worth to a run, before anybody is invited."""

from __future__ import annotations

import json
import math
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import AsJson, ModelSize, Overrides, Tokens, Uplink
from shoal.errors import UserError
from shoal.launcher.spec import UPLINK
from shoal.utils.terminal import echo
from shoal.utils.waiting import starting, waiting

if TYPE_CHECKING:
    from shoal.job import Job
    from shoal.preparation.job_writing import Setting

EXAMPLES = """\
\b
Examples:
  shoal worth Qwen/Qwen3-8B --card T4
  shoal worth Qwen/Qwen3-8B --card 4090x8 --records 100000
  shoal worth Qwen/Qwen3-8B chats.jsonl --card 4090 --card 3060 --uplink "40 Mbps"
  shoal worth Qwen/Qwen3-8B --card 3060 --set plan.name=op-fence --json
  shoal worth --size 560M --card 4090x16
"""
ASSUMED_RECORDS = 1000
ASSUMED_WORDS = 250
"""Without data, records have about this many tokens."""
MOST_WRITTEN = 2500
"""Of the assumed records. More change only the length of the job that `shoal finetune` chooses."""


@app.command(epilog=EXAMPLES, short_help="Predict how much sooner a run finishes with friends.")
def worth(
    model: Annotated[
        str | None, typer.Argument(metavar="[MODEL]", help="A name on the Hugging Face Hub, or a model's folder.")
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Argument(metavar="[DATA...]", help="As for `shoal finetune` (default: 1,000 texts of 250 tokens)."),
    ] = None,
    card_names: Annotated[
        list[str] | None,
        typer.Option(
            "--card",
            metavar="NAME",
            help="Your GPU, then each friend's (default: one friend with the same). 4090x8 stands for eight.",
        ),
    ] = None,
    records: Annotated[
        int | None, typer.Option("--records", min=10, max=10**9, help="Without DATA: the number of texts to assume.")
    ] = None,
    size: ModelSize = None,
    tokens: Tokens = None,
    uplink: Uplink = UPLINK,
    main_memory: Annotated[
        str | None,
        typer.Option("--main-memory", metavar="SIZE", help="The free main memory of each member (default: 28 GB)."),
    ] = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Predict how much sooner an elastic run reaches the same loss with friends than alone: `shoal finetune` of MODEL,
    or `shoal pretrain` of a new model with --size.

    Only the model's configuration and tokenizer are downloaded. The speeds of the cards come from published figures.
    """
    from shoal.cluster.cards import main_memory_of, named_cards, uplink_of
    from shoal.processes.preloading import import_libraries, pretrained_modules

    _check_kind_of_run(model, size, tokens=tokens, records=records)
    if not card_names:
        raise UserError("no card is named", key="--card", hint="write yours and a friend's: --card 4090 --card 3060")
    if data and records is not None:
        raise UserError("DATA sets the number of records", key="--records", value=records, hint="leave one of them out")
    cards = named_cards(card_names, key="--card")
    if len(cards) == 1:
        cards *= 2
    uplink_bytes_per_s = uplink_of(uplink)
    main_bytes = main_memory_of(main_memory)
    with starting(silent=as_json):
        import_libraries(pretrained_modules())
        from shoal.analysis.predict.pretraining import Predicted, pretraining_worth
        from shoal.analysis.predict.worth import predict_worth
        from shoal.analysis.report.worth import worth_lines
        from shoal.core import resolution
        from shoal.preparation.pretraining.dial import dial_of
        from shoal.utils.text import to_json

    with waiting("predicting", silent=as_json), resolution.resolving():
        if model is None:
            dial = dial_of(size=size, time=None, tokens=tokens)
            prediction = pretraining_worth(
                dial, overrides or (), Predicted(cards, uplink_bytes_per_s, main_bytes=main_bytes)
            )
        else:
            records = records or ASSUMED_RECORDS
            with _given_or_assumed(data, records) as files:
                job, may_quantise = _finetuning_job(model, files, overrides or (), records)
                prediction = predict_worth(
                    job, cards, uplink_bytes_per_s, may_quantise=may_quantise, looks_ahead=True, main_bytes=main_bytes
                )
    assumed_data = model is not None and not data
    if as_json:
        inputs = {"uplink_bytes_per_s": uplink_bytes_per_s, "main_bytes": main_bytes, "assumed_data": assumed_data}
        worths = {"worth": prediction.worth, "worth_range": prediction.worth_range}
        echo(to_json({"kind": "prediction", **worths, **asdict(prediction), **inputs}))
    else:
        echo("\n".join(worth_lines(prediction, uplink=uplink, main_bytes=main_bytes, has_data=not assumed_data)))


def _check_kind_of_run(model: str | None, size: str | None, *, tokens: str | None, records: int | None) -> None:
    if model is None and size is None:
        raise UserError(
            "no model is named", key="MODEL", hint="name one to fine-tune, or write --size 124M to pretrain"
        )
    if model is not None and (size or tokens):
        hint = "leave it out, or leave out MODEL and DATA"
        raise UserError("it describes pretraining", key="--size" if size else "--tokens", hint=hint)
    if model is None and records is not None:
        raise UserError("it describes fine-tuning", key="--records", value=records, hint="write --tokens instead")


def _finetuning_job(model: str, files: Sequence[str], overrides: Sequence[str], records: int) -> tuple[Job, bool]:
    """The job of ``shoal finetune``, and whether its frozen weights may be quantised."""
    from shoal.core import loading
    from shoal.preparation import finetuning
    from shoal.preparation.holding import FROZEN

    settings = finetuning.choose(model, files, overrides, shares_data=True, workers=1, trains=False)
    job = loading.with_steps(finetuning.chosen_job(settings))
    if records > MOST_WRITTEN:
        job = _lengthened(job, settings, records)
    return job, job.model.adapt.name == "lora" and all(setting.key != FROZEN for setting in settings)


def _lengthened(job: Job, settings: Sequence[Setting], records: int) -> Job:
    """`job`, which is for `MOST_WRITTEN` records, with the steps for so many `records` unless the user has set them."""
    from shoal.preparation.choices.length import epochs_for

    epochs = next((setting for setting in settings if setting.key == "run.epochs"), None)
    if epochs is None:
        return job
    more_epochs = epochs_for(records) / epochs.value if epochs.reason else 1.0
    return job.with_values({"run.steps": math.ceil(job.run.steps * more_epochs * records / MOST_WRITTEN)})


@contextmanager
def _given_or_assumed(data: Sequence[str] | None, count: int) -> Iterator[Sequence[str]]:
    if data:
        yield data
        return
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "assumed.jsonl")
        records = ({"text": f"{number}{' the' * (ASSUMED_WORDS - 4)}"} for number in range(min(count, MOST_WRITTEN)))
        file.write_text("".join(f"{json.dumps(record)}\n" for record in records), encoding="utf-8")
        try:
            yield [str(file)]
        except UserError as error:
            if file.name not in str(error):
                raise
            raise UserError("this model cannot be trained on plain texts", key="DATA", hint="name your data") from error
