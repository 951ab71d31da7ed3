"""A resumed run has its stored job, with only what the user has typed or edited since."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from shoal import job as jobs
from shoal.errors import UserError
from shoal.job import Job, recipes
from shoal.job.given import RECIPE, Given, typed_in, updated
from shoal.job.job import OPTION_TABLES, from_source
from shoal.utils import registry
from shoal.utils.files import Source
from shoal.utils.units import FILE


class Run:
    """Keeps a job and its `Given` from one command to the next. `resolved` stands for the choices of planning."""

    def __init__(self, folder: Path, text: str, *overrides: str, resolved: Sequence[str] = (), **options: str) -> None:
        self.file = folder / "job.toml"
        self.stored = folder / "stored.toml"
        self.record = folder / "given.toml"
        self.file.write_text(f'name = "a"\n{text}')
        self._given(overrides, options).write(self.record)
        self.stored.write_text(jobs.dump(jobs.load(self.file, [*overrides, *resolved])))

    def resume(self, *overrides: str, text: str | None = None, **options: str) -> Job:
        if text is not None:
            self.file.write_text(f'name = "a"\n{text}')
        source = Source.read(self.file, overrides=overrides)
        update = updated(Source.read(self.stored), Given.read(self.record), self._given(overrides, options), source)
        job = from_source(update.source)
        update.given.write(self.record)
        self.stored.write_text(jobs.dump(job))
        return job

    def _given(self, overrides: Sequence[str], options: dict[str, str]) -> Given:
        typed = typed_in(Source.read(self.file, overrides=overrides))
        return Given(file=Source.read(self.file).raw, typed=typed, options=options)


def test_each_key_has_the_value_that_the_user_gave_last(tmp_path: Path) -> None:
    draw = random.Random(0)
    keys = ("keep", "log_every", "eval_batches")
    written = {"keep": 5}
    run = Run(tmp_path, "run.keep = 5")
    expected = {key: getattr(jobs.Run(), key) for key in keys} | written
    for value in range(11, 51):
        key = draw.choice(keys)
        action = draw.choice(("type", "edit", "delete", "repeat"))
        if action == "edit":
            written[key] = value
        if action in ("type", "edit"):
            expected[key] = value
        if action == "delete" and written.pop(key, None):
            expected[key] = getattr(jobs.Run(), key)
        text = "".join(f"run.{name} = {number}\n" for name, number in written.items())
        job = run.resume(*[f"run.{key}={value}"] * (action == "type"), text=text)
        assert {key: getattr(job.run, key) for key in keys} == expected


def test_what_the_run_has_resolved_stays_and_counts_as_set(tmp_path: Path) -> None:
    resolved = ("batch.micro=2", "run.precision=bfloat16", 'mixing.bucket="1 KiB"', 'plan.fuse=["blocks.*"]')
    run = Run(tmp_path, 'mixing.bucket = "auto"', "plan.fuse=auto", resolved=resolved)
    job = run.resume("plan.fuse=auto")
    assert job == jobs.load(run.file, resolved)
    assert "micro" in job.batch.model_fields_set


def test_an_error_names_where_its_value_is_from(tmp_path: Path) -> None:
    job = Run(tmp_path, "run.keep = 5", "batch.micro=2").resume("run.steps=9")
    places = [job.error(key, "wrong").file for key in ("run.keep", "batch.micro", "run.steps")]
    assert places == [str(tmp_path / "job.toml"), str(tmp_path / "stored.toml"), "--set run.steps=9"]
    with pytest.raises(UserError, match=r"job\.toml:2: run\.kep"):
        Run(tmp_path, "").resume(text="run.kep = 4")


@pytest.mark.parametrize(
    ("table", "before", "name"),
    [("compress", '{name="int4", block=16}', "fp16"), ("mixing", '{name="local-sgd", period=4}', "gossip")],
)
def test_a_strategy_is_kept_with_its_options_or_replaced_with_them(
    tmp_path: Path, table: str, before: str, name: str
) -> None:
    run = Run(tmp_path, "", f"{table}={before}")
    assert getattr(run.resume(), table).extra
    assert getattr(run.resume(f"{table}.name={name}"), table).chosen == {"name": name}


def test_another_policy_chooses_again(tmp_path: Path) -> None:
    run = Run(tmp_path, 'mixing.policy = "fastest"', resolved=("mixing.name=adaptive", "mixing.reason=slow"))
    assert run.resume().mixing.name == "adaptive"
    assert run.resume(text='mixing.policy = "lossless"').mixing.undecided


def test_typed_steps_and_epochs_replace_each_other(tmp_path: Path) -> None:
    run = Run(tmp_path, "run.epochs = 2")
    assert run.resume("run.steps=7").run.epochs is None
    assert run.resume().run.epochs is None
    assert run.resume(text="run.epochs = 3").run.epochs == 3


def test_serving_is_for_one_session(tmp_path: Path) -> None:
    run = Run(tmp_path, "", "run.serve=true")
    assert [run.resume().run.serve, run.resume("run.serve=true").run.serve] == [False, True]


def test_a_repeated_recipe_keeps_the_values_that_it_had(tmp_path: Path) -> None:
    diloco = recipes.load("diloco").overrides
    run = Run(tmp_path, "", *diloco, resolved=["mixing.period=7"], **{RECIPE: "diloco"})
    Given(options={RECIPE: "diloco"}, file={"name": "a"}).write(run.record)  # as if the recipe had been another
    assert run.resume(*diloco, **{RECIPE: "diloco"}).mixing.extra["period"] == 7
    other = recipes.load("ad-psgd").overrides
    assert run.resume(*other, **{RECIPE: "ad-psgd"}).mixing == jobs.load(run.file, other).mixing


def test_without_a_record_the_defaults_in_a_template_replace_nothing(tmp_path: Path) -> None:
    run = Run(tmp_path, "run.keep = 3\nrun.log_every = 10", "run.keep=100")
    run.record.write_text("damaged")
    job = run.resume(text="run.keep = 3\nrun.log_every = 4")
    assert (job.run.keep, job.run.log_every) == (100, 4)


@pytest.mark.parametrize("seam", OPTION_TABLES)
def test_the_recorded_options_of_every_strategy_load_as_they_were(tmp_path: Path, seam: str) -> None:
    file = tmp_path / "job.toml"
    table = OPTION_TABLES[seam]
    recorded = 0
    for name in registry.names(seam):
        file.write_text(f'mixing.topology = "{name}"' if seam == "topology" else f'{table}.name = "{name}"')
        try:
            job = jobs.with_default_options(jobs.load(file))
        except UserError:  # it needs options
            continue
        values = (job.defaults or {}).get(table, {}).get(name, {})
        recorded += bool(values)
        file.write_text(jobs.dump(job))
        assert jobs.load(file).options == job.options
        stated = registry.options(seam, {"name": name, **values}, context=FILE)
        assert stated.model_fields_set >= values.keys()
    assert recorded > 2
