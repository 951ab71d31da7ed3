"""The metrics of ``shoal evaluate``, against scikit-learn and SciPy."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.tool_calls import ToolCall
from shoal.evaluation import metrics
from shoal.evaluation.judging import answer_scores
from shoal.evaluation.references import Reference, calls_of
from shoal.rewards.functions import RewardFunctions


@pytest.mark.parametrize(("seed", "classes", "count"), [(0, 2, 40), (1, 5, 12), (2, 30, 50), (3, 3, 1)])
def test_class_metrics_equal_those_of_scikit_learn(seed, classes, count):
    from sklearn import metrics as reference

    generator = np.random.default_rng(seed)
    labels = generator.integers(classes, size=count)
    predicted = np.where(generator.random(count) < 0.6, labels, generator.integers(classes, size=count))
    scores = metrics.class_scores(predicted.tolist(), labels.tolist())
    assert scores["accuracy"].value == pytest.approx(reference.accuracy_score(labels, predicted))
    assert scores["macro F1"].value == pytest.approx(reference.f1_score(labels, predicted, average="macro"))
    assert scores["macro F1"].low <= scores["macro F1"].value <= scores["macro F1"].high
    matrix = metrics.confusion([*map(str, predicted)], [*map(str, labels)])
    dense = [[matrix.get(str(label), {}).get(str(guess), 0) for guess in range(classes)] for label in range(classes)]
    assert dense == reference.confusion_matrix(labels, predicted, labels=range(classes)).tolist()


@pytest.mark.parametrize(("hits", "count"), [(0, 10), (10, 10), (37, 200)])
def test_the_interval_of_a_share_is_wilsons(hits, count):
    from scipy import stats

    score = metrics.mean_score([1] * hits + [0] * (count - hits))
    assert (score.low, score.high) == pytest.approx(stats.binomtest(hits, count).proportion_ci(method="wilson"))


def test_the_interval_of_macro_f1_is_wide_if_a_class_is_rare():
    scores = metrics.class_scores([0] * 96 + [1, 1, 0, 0], [0] * 96 + [1] * 4)
    assert scores["macro F1"].low < 0.55 < 0.9 < scores["accuracy"].low


def test_token_f1_equals_scikit_learns_on_distinct_words_and_counts_repeats():
    from sklearn import metrics as reference

    wanted = reference.f1_score([1, 1, 1, 0, 0], [1, 1, 0, 1, 1])
    assert metrics.token_f1("Cod, eel; oak elm!", "eel cod herring") == pytest.approx(wanted)
    assert metrics.token_f1("cod cod cod", "cod") == 0.5
    assert metrics.token_f1("我爱鱼", "我爱猫") == pytest.approx(2 / 3)
    assert [metrics.token_f1(answer, "?") for answer in ("?", "!", "cod")] == [1, 0, 0]


def test_combining_marks_belong_to_their_word():
    assert metrics.token_f1("काला है", "केला है") == 0.5
    assert metrics.token_f1("cafe\N{COMBINING ACUTE ACCENT}", "Café") == 1


def test_the_interval_of_an_unbounded_reward_is_normal():
    from scipy import stats

    rewards = [-3.0, 0.5, 2.0, 7.0]
    score = metrics.mean_score(rewards)
    assert (score.low, score.high) == pytest.approx(stats.norm.interval(0.95, np.mean(rewards), stats.sem(rewards)))


def scores_of(replies, references):
    with closing(RewardFunctions(Path(), 60.0)) as functions:
        return answer_scores(zip(replies, references, strict=True), functions)


def test_answers_get_the_metrics_that_their_references_suit():
    references = [Reference([text]) for text in ('{"a": 1}', "[2]", '{"b": 7}', "[]")]
    scores = scores_of(map(ParsedReply, ['{"a": 1}', '{"a": NaN}', "7", "[" * 10**5]), references)
    assert [*scores] == ["exact match", "valid JSON", "equal JSON", "token F1"]
    assert scores["valid JSON"].value == 0.25
    references = [Reference(["#### 18"]), Reference(["#### 18"]), Reference(["never", "no"])]
    scores = scores_of(map(ParsedReply, ["so 18.0", "17", "No."]), references)
    assert (scores["final number"].value, scores["final number"].count) == (0.5, 2) and "valid JSON" not in scores
    assert scores["exact match"].value == 1 / 3


def test_tool_calls_are_compared_by_name_and_arguments():
    def calling(name, **arguments):
        return ParsedReply(tool_calls=(ToolCall(name, arguments),))

    reference = Reference([""], calls_of(calling("f", a=1, b=2)))
    replies = [calling("f", b=2, a=1), calling("f", a=1, b=3), calling("g", a=1, b=2), ParsedReply()]
    scores = scores_of(replies, [reference] * 4)
    assert {name: score.value for name, score in scores.items()} == {"exact match": 0.25, "tool calls": 0.25}


def test_json_is_compared_by_value_also_among_many_calls():
    replies = [ParsedReply(text) for text in ('{"b":[2.0],"a":1}', '{"a": true, "b": [2]}', "", "", "")]
    scores = scores_of(replies, [*[Reference(['{"a": 1, "b": [2]}'])] * 2, *[Reference([""], ["f({})"])] * 3])
    assert (scores["equal JSON"].value, scores["valid JSON"].value, scores["exact match"].value) == (0.5, 1, 0)
