"""Names of codecs: they come from plans and peers, and say everything that a receiver needs."""

from __future__ import annotations

import sys
import types

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from shoal.compress import parse
from shoal.compress.int8 import Int8
from shoal.compress.none import Dense
from shoal.compress.top_k import Options, TopK
from shoal.errors import UserError
from shoal.utils import registry


@given(ratio=st.floats(1e-300, 1), values=st.sampled_from(["same", "fp16", "int8"]), block=st.integers(1, 10**30))
def test_a_name_makes_the_same_codec(ratio: float, values: str, block: int) -> None:
    codec = TopK(Options.model_validate({"ratio": ratio, "values": values}))
    again = parse(codec.name)
    assert isinstance(again, TopK)
    assert (again.name, again.ratio, again.values) == (codec.name, ratio, codec.values)
    assert parse(f"int8/{block}").name == f"int8/{block}"


@pytest.mark.parametrize(
    ("said", "name"),
    [
        ("none", "none"),
        ("sign", "sign"),
        ("top-k", "top-k/0.01"),
        ("top-k/0.050", "top-k/0.05"),
        ("top-k/1", "top-k/1.0"),
        ("top-k/0.5/same", "top-k/0.5"),
        ("random-k/0.1/unbiased", "random-k/0.1"),
        ("int8", "int8/256"),
        ("int4/64", "int4/64"),
    ],
)
def test_what_is_left_out_has_its_default(said: str, name: str) -> None:
    assert parse(said).name == name
    assert parse(name).name == name


@pytest.mark.parametrize(
    "name",
    [
        "",
        "/",
        "dense",
        "None",
        "_lossy",
        "../none",
        "none/",
        "none/1",
        "fp16/2",
        "top-k/",
        "top-k/0",
        "top-k/-0.1",
        "top-k/1.01",
        "top-k/nan",
        "top-k/inf",
        "top-k/true",
        "top-k/1 %/x",
        "top-k/0.1/int7",
        "top-k/0.1/fp16/1",
        "random-k/0.1/fp16",
        "int8/0",
        "int8/-4",
        "int8/2.5",
        "int8/many",
        "int8/nan",
        "int8/1e999",
        "int8/" + "9" * 300,
        "int8/" + "9" * 5000,
        "os:system",
        "os:system/0.1",
        "builtins:exec/x",
        "pathlib:Path",
        ":strategy",
        "shoal.compress.top_k:strategy:x",
        "\0",
    ],
)
def test_nonsense_is_a_value_error(name: str) -> None:
    with pytest.raises(ValueError, match="codec"):
        parse(name)


def test_a_block_may_be_larger_than_any_tensor() -> None:
    """And costs no memory: the tensor is one block."""
    codec, x = parse("int8/" + "9" * 190), torch.linspace(-1, 1, 1000)
    assert codec.encode(x).nbytes == codec.nbytes(1000, 4) == 1004
    assert torch.allclose(codec.decode(codec.encode(x), x), x, atol=1 / 254)


@pytest.mark.system
@given(
    st.text(alphabet="topk-int8/0.19efns:% é", max_size=14)
    | st.sampled_from(registry.names("compress")).flatmap(
        lambda kind: st.text(alphabet="/0.19efp-", max_size=6).map(lambda rest: f"{kind}/{rest}")
    )
)
def test_any_text_is_a_codec_or_a_value_error(text: str) -> None:
    try:
        codec = parse(text)
    except ValueError:
        return
    assert parse(codec.name).name == codec.name


def test_a_name_of_ones_own_is_known_once_its_module_is_there_and_imports_nothing() -> None:
    with pytest.raises(ValueError, match="no codec 'turtle:Turtle' here"):
        parse("turtle:Turtle")
    assert "turtle" not in sys.modules

    class Mine(Int8):
        kind = "my_codecs:Mine"

    module = types.ModuleType("my_codecs")
    module.Mine, module.Options = Mine, registry.load("compress", "int8").Options  # type: ignore[attr-defined]
    module.made = Mine()  # type: ignore[attr-defined]
    sys.modules["my_codecs"] = module
    try:
        codec = parse("my_codecs:Mine/64")
        with pytest.raises(ValueError, match="no codec 'my_codecs:made' here"):
            parse("my_codecs:made")  # a codec, not what makes one
        assert isinstance(codec, Mine) and codec.name == "my_codecs:Mine/64" and codec.nbytes(64, 4) == 68
    finally:
        del sys.modules["my_codecs"]


@pytest.mark.parametrize("name", registry.names("compress"))
def test_options_refuse_unknown_keys_and_have_defaults(name: str) -> None:
    model = registry.options_model("compress", name)
    with pytest.raises(ValidationError):
        model.model_validate({"typo": 1})
    assert parse(registry.strategy("compress", name)(model()).name) is not None


def test_a_share_may_be_written_in_per_cent_in_a_file() -> None:
    assert TopK(Options.model_validate({"ratio": "5 %"})).name == "top-k/0.05"


def test_an_unknown_codec_of_a_file_is_the_registrys_to_refuse() -> None:
    with pytest.raises(UserError, match="did you mean 'top-k'"):
        registry.strategy("compress", "topk")
    assert isinstance(registry.strategy("compress", "none")(registry.NoOptions()), Dense)
