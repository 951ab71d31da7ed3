"""The judge reads values as people and models write them."""

import random
from decimal import Decimal

import pytest

from shoal.rewards import formulas
from shoal.rewards.judge import CHECKS, problem_with


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("9 * 2 = 18\n#### 1,800", ["1800", "1 800", "It is **$1,800.00**.", r"\boxed{1{,}800} in 2 days"], ["800"]),
        ("3.5", ["It costs $3.50.", "3,5 €", "3 1/2", "3½", r"3\frac{1}{2}", "７/2", "答案是3.5。"], ["5", "35"]),
        ("-4", ["x = \N{MINUS SIGN}4", "-$4", r"\(-4\)"], ["4", "pages 3-4"]),
        ("7", ["pages 3-7", "5,6,7", "the end.7 more", "3 + 4 = 7", "- 7", "7 km/h", "x - y is 7"], ["none", "7 or 8"]),
        ("7", [r"\boxed{7 \text{ cm}^2}", r"$7^\circ$", "7 m^2"], ["3 + 4", "14/2", r"\sqrt{7}", "2^7", "0 + 7"]),
        ("1/4", ["0.25", "about .25", r"It is \frac{1}{4}.", r"$\dfrac28$", "25 %"], ["3/4", "4", "1/0"]),
        (r"-\frac{1}{4}", ["-1/4", r"\frac{-1}{4}"], ["1/4", "-3/4"]),
        ("5", ["5kg", r"\boxed{5m}", r"\boxed{5 h}", "5th", r"\boxed{5\text{ t}}"], [r"\boxed{5t}", "5ab"]),
        ("1/3", ["0.333333"], ["0.33"]),
        ("2e4", ["20,000", "2E+04", r"2 \times 10^{4}"], ["3/4", "4", "2e999999999"]),
        ("50%", ["50", "0.5", r"50\%", "1/2"], ["0.5%"]),
        ("0.30000000000000004", ["0.3"], ["0.3000001"]),
        ("12345678901234567890", ["12,345,678,901,234,567,890"], ["12345678901234567891", "9" * 10**5]),
    ],
)
def test_numbers_are_compared_by_value(reference, right, wrong):
    assert [text for text in (*right, *wrong) if CHECKS["number"](text, reference)] == right


def test_any_number_is_read_in_the_notations_of_several_countries():
    generator = random.Random(0)
    for _ in range(200):
        value = Decimal(generator.randrange(-(10**9), 10**9) // 10 ** generator.randrange(8)) / 100
        separator, mark = generator.choice([",.", ".,", "'.", "\N{NO-BREAK SPACE},", ("", ",")])
        text = f"{value:,.2f}".translate({ord(","): separator, ord("."): mark})
        for check, answer in (("exact", text), ("number", f"After 3 steps we get {text}.")):
            assert CHECKS[check](answer, str(value))
            assert not CHECKS[check](answer, str(value + 1000))


@pytest.mark.system
@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        (r"So we get $\boxed{2\sqrt{2}}$.", [r"It is $\sqrt{8}$.", "2√2", "2*sqrt(2)"], ["2", r"3\sqrt{2}"]),
        (r"\frac{\pi}{2}", ["π/2", r"\boxed{0.5\pi}"], ["2", r"\frac{3\pi}{2}"]),
        ("x^2 + 2x + 1", ["y = (x+1)^2"], ["1", "x^2 + 1"]),
        ("(3, 4]", [r"\left(3,\frac{8}{2}\right]"], ["(3, 4)", "(2, 4]"]),
        (r"\boxed{1, 2}", [r"\boxed{2, 1}"], ["2", r"\boxed{3, 2}"]),
        (r"All 3 are \boxed{\text{even}}", [r"\boxed{even}"], ["3", r"\boxed{odd}"]),
        ("2^{10}", ["1,024"], ["10"]),
        (r"\boxed{\pi r^2 h}", [r"\boxed{h \pi r^2}"], [r"\boxed{\pi r^2}"]),
        (r"\boxed{5t^2+3t}", [r"\boxed{3t+5t^2}"], [r"\boxed{5t^2+3}"]),
        (r"\boxed{a^2+2ab}", [r"\boxed{2ab+a^2}"], [r"\boxed{a^2+2}"]),
        (r"\boxed{\frac{1}{2}h}", [r"\boxed{\frac{h}{2}}"], [r"\boxed{\frac{1}{2}}", "0.5"]),
        ("2ab", [r"\boxed{2ba}", "The area is 2ab."], ["2", r"\boxed{2a}"]),
        (
            r"\boxed{2\sqrt{2}}",
            [r"\boxed{2\sqrt{2}\text{ cm}}", r"$\sqrt{8}\,\mathrm{m}^2$", "2√2 m", "2√2 km"],
            ["2√2 t"],
        ),
        (r"\boxed{x^2 m}", [r"\boxed{m x^2}"], [r"\boxed{x^2}"]),
        (r"\frac{1}{2}", [r"\boxed{\frac{1}{2}\text{ h}}", r"\boxed{\frac{1}{2} kg}"], [r"\boxed{\frac{1}{2}h}"]),
    ],
)
def test_formulas_are_compared_by_value(reference, right, wrong):
    assert [text for text in (*right, *wrong) if CHECKS["number"](text, reference)] == right


@pytest.mark.system
def test_a_formula_that_takes_too_long_is_wrong(monkeypatch):
    monkeypatch.setattr(formulas, "DEADLINE_S", 0.3)
    assert not CHECKS["number"]("9^{9^{9^{9}}}", r"\sqrt{2}")


@pytest.mark.parametrize(
    ("check", "reference", "right", "wrong"),
    [
        ("exact", "12.0", ["12", "12."], ["It is 12", "012", "24/2"]),
        ("exact", "$5", ["5.00"], ["€5"]),
        ("exact", "Café", ["cafe\N{COMBINING ACUTE ACCENT}"], ["cafe"]),
        ("json", "{'guests': 2, 'late': True}", ['{"late": true, "guests": 2.0}'], ["{}", '{"late": 1, "guests": 2}']),
        ("json", "```json\n[1]\n```", ["[1]"], ["[2]"]),
    ],
)
def test_texts_and_json_are_compared_by_meaning(check, reference, right, wrong):
    assert [text for text in (*right, *wrong) if CHECKS[check](text, reference)] == right


def test_unusable_references_are_described():
    assert "not valid JSON" in problem_with("json", "{guests: 2}")
    assert "spreadsheet" in problem_with("number", "4-Jan")
