"""The size that ``--time`` chooses, and the refusal of a size that cannot be trained."""

import math
import random
import re
from dataclasses import dataclass, field

import pytest

from shoal.analysis.predict.pretraining import Predicted, pretraining_worth
from shoal.cluster.cards import CARDS, FREE_SHARE, Card, named_cards
from shoal.core import resolution
from shoal.errors import UserError
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import dial, scaling
from shoal.preparation.pretraining.settings import recipe_for
from shoal.utils.files import Source
from shoal.utils.text import DAY_S
from shoal.utils.units import BYTES, whole_count

HOUR_S = 3600.0
UPLINK = 2.5e6


def given():
    return Draft(Source(raw={}))


@dataclass
class Cliffs(dial.Prediction):
    """Its speed falls abruptly at some sizes, and rises again at others."""

    seed: int
    is_club = True

    def __call__(self, given, recipe):
        generator = random.Random(self.seed)
        limit = 10 ** generator.uniform(8, 10)
        slowdown = 1 + 30 * random.Random(self.seed + recipe.shape.width).random() ** 8
        stride_gain = 1 + 1 / math.log2(4 + recipe.steps)
        return self.least_s(recipe) * slowdown * stride_gain if recipe.shape.parameters <= limit else math.inf

    def least_s(self, recipe):
        return recipe.flops_per_step / 10 ** (13 + self.seed % 4)

    def likely_holds(self, recipe):
        return True

    def lack(self, shape):
        return "it does not fit", "add memory"


@dataclass(frozen=True)
class Remembering(Predicted):
    known: dict = field(default_factory=dict)

    def __call__(self, given, recipe):
        if recipe not in self.known:
            self.known[recipe] = Predicted.__call__(self, given, recipe)
        return self.known[recipe]


def check_times(prediction, times_s):
    sizes = []
    for time_s in sorted(times_s):
        parameters = dial.parameters_for(time_s, given(), prediction, vocab=None, tokens=None)
        recipe = recipe_for(given(), scaling.shape_for(parameters))
        recipe, _ = dial.filled(time_s, given(), recipe, prediction, prediction(given(), recipe))
        assert dial.run_seconds(recipe.steps, prediction(given(), recipe)) == pytest.approx(time_s, rel=0.15)
        sizes.append(recipe.shape.parameters)
    assert sizes == sorted(sizes)
    return sizes


def drawn_times_s(generator, count):
    return [HOUR_S, dial.LONGEST_S, *(HOUR_S * (dial.LONGEST_S / HOUR_S) ** generator.random() for _ in range(count))]


def test_a_higher_rung_has_no_fewer_parameters():
    rungs = range(int(dial.RUNGS_PER_DOUBLING * math.log2(scaling.LARGEST / scaling.SMALLEST)))
    sizes = [scaling.shape_for(scaling.SMALLEST * 2 ** (rung / dial.RUNGS_PER_DOUBLING)).parameters for rung in rungs]
    assert sizes == sorted(sizes)


@pytest.mark.parametrize("seed", range(8))
def test_more_time_never_gives_fewer_parameters_whatever_the_cliffs(seed):
    check_times(Cliffs(seed), drawn_times_s(random.Random(seed), 8))


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", range(6))
def test_more_time_never_gives_fewer_parameters_for_real_cards(seed):
    generator = random.Random(seed)
    cards = generator.choices(generator.sample(CARDS, 2), k=[1, 2, 8, 16, 30, 64][seed])
    with resolution.resolving():
        check_times(Remembering(cards, UPLINK), drawn_times_s(generator, 3))


@pytest.mark.system
def test_eight_4090s_get_a_larger_model_in_two_days_than_in_ten_hours():
    with resolution.resolving():
        short, long = check_times(Remembering(named_cards(["4090x8"], key=""), UPLINK), [10 * HOUR_S, 48 * HOUR_S])
    assert 400e6 < short < 600e6 < 900e6 < long


def worth(size, cards, **options):
    with resolution.resolving():
        return pretraining_worth(dial.Dial(parameters=int(size)), (), Predicted(cards, UPLINK, **options))


@pytest.mark.system
@pytest.mark.parametrize(("card", "most_days"), [("4090", 4), ("3060", 16)])
def test_sixteen_cards_train_one_and_a_half_billion_parameters_in_days(card, most_days):
    prediction = worth(1.5e9, named_cards([f"{card}x16"], key=""))
    lowest_worth, _ = prediction.worth_range
    assert prediction.steps * prediction.alone_s / lowest_worth <= most_days * DAY_S


@pytest.mark.system
def test_a_model_that_is_too_large_is_refused_with_a_size_and_a_machine_that_work():
    cards = named_cards(["4090x2"], key="")
    with pytest.raises(UserError, match="cannot hold this model") as refusal:
        worth(3e9, cards)
    largest = re.search(r"is about (\S+);", refusal.value.hint)[1]
    assert 1.5e9 <= whole_count(largest) < 3e9
    assert worth(whole_count(largest), cards).together_s
    card_bytes, main_bytes = map(BYTES.parse, re.findall(r"[\d.]+ GB", refusal.value.hint))
    card = Card("larger", 82.6, card_bytes / FREE_SHARE / 2**30)
    assert worth(3e9, [card], main_bytes=main_bytes).alone_s


def test_a_run_of_years_is_refused_with_the_largest_size_that_takes_one():
    def step_time(settings, recipe):
        return recipe.flops_per_step / 1e11

    recipe = recipe_for(given(), scaling.shape_for(560e6))
    refusal = dial.refusal(given(), recipe, step_time, step_time(given(), recipe), None)
    assert refusal.problem == "the run would take 6.5 years"
    largest = recipe_for(given(), scaling.shape_for(whole_count(re.search(r"is about (\S+);", refusal.hint)[1])))
    assert 0.5 < dial.run_seconds(largest.steps, step_time(given(), largest)) / dial.LONGEST_S <= 1
