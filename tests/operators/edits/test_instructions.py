"""Editing instructions are split into their old and their new content."""

import pytest

from nextscale.operators.edits.instructions import parse_instruction


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Turn the cat into a dog.", ("the cat", "a dog", True)),
        ("please swap the racket for a shovel", ("the racket", "a shovel", True)),
        ("Remove the boat from the lake", ("the boat", "", True)),
        ("Add a hat\nto the horse!", ("", "a hat\nto the horse", True)),
        ("Change the car next to the tree to a bus", ("the car next to the tree", "a bus", True)),
        ("Turn his head to the left", ("", "Turn his head to the left", False)),
        ("Add more contrast", ("", "Add more contrast", False)),
        ("Remove the cat and add a dog", ("", "Remove the cat and add a dog", False)),
        ("Have her shut the door", ("", "Have her shut the door", False)),
        ("Additional light, please", ("", "Additional light, please", False)),
        ("把猫变成狗", ("", "把猫变成狗", False)),
        (" ", ("", "", False)),
    ],
)
def test_an_instruction_names_what_disappears_and_appears(text, expected):
    assert parse_instruction(text) == expected
