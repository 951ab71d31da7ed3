"""Writes colours.jsonl: questions whose answer is in the prompt.

    python examples/reinforcement/colours.py

An answer matches its record's pattern if it names the right colour and no other.
"""

import json
import random
from pathlib import Path

COLOURS = ("red", "blue", "green", "black", "white", "pink")
THINGS = ("car", "hat", "door", "cup", "ball", "boat", "book", "chair", "shirt", "box")
RECORDS = 640


def main() -> None:
    generator = random.Random(0)
    lines: dict[str, str] = {}
    while len(lines) < RECORDS:
        facts = list(zip(generator.sample(THINGS, 2), generator.sample(COLOURS, 2), strict=True))
        asked, answer = generator.choice(facts)
        statements = " ".join(f"The {thing} is {colour}." for thing, colour in facts)
        prompt = f"{statements} What colour is the {asked}? Answer in one word."
        others = "|".join(colour for colour in COLOURS if colour != answer)
        pattern = rf"(?i)(?!.*\b({others})\b).*\b{answer}\b.*"
        lines[prompt] = json.dumps({"prompt": prompt, "answer": answer, "pattern": pattern}) + "\n"
    Path(__file__).with_suffix(".jsonl").write_text("".join(lines.values()), encoding="utf-8")


if __name__ == "__main__":
    main()
