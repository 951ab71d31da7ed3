"""The guides that invite friends warn of the terms of free hosted GPUs."""

from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.parametrize("guide", ["elastic.md", "own-script.md"])
def test_a_guide_says_that_free_colab_runtimes_may_only_train_alone(guide):
    paragraphs = [" ".join(text.split()) for text in (DOCS / guide).read_text(encoding="utf-8").split("\n\n")]
    assert any("Colab" in text and "free runtime" in text for text in paragraphs)
