"""What a simulated model is asked, and what it answers. Does not import nextscale.

An answer contains its whole question. It is therefore wrong for any other question, and `scanner`
can read from any file what it is about.
"""

import re
from typing import NamedTuple

CLIP_MODEL = "clipper"
CLIP_PROMPT = "Continue: {metadata.note}"

_ANSWER = re.compile(r"Model (\w+) has observed ([\d ]+) under the order \(([^()]*)\) today\.")


class Question(NamedTuple):
    model: str
    contents: tuple[int, ...]  # These are the contents of the images that the request shows.
    prompt: str  # This is the first line of the prompt, with the sample's values.

    @property
    def answer(self) -> str:
        contents = " ".join(map(str, self.contents))
        return f"Model {self.model} has observed {contents} under the order ({self.prompt}) today."


def find_questions(text: str) -> list[Question]:
    """Return the question of each answer in a text."""
    return [
        Question(model, tuple(map(int, contents.split())), prompt)
        for model, contents, prompt in _ANSWER.findall(text)
    ]
