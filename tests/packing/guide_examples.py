"""Extract the code examples from the guide to reading packs."""

from pathlib import Path

README = Path(__file__).parents[2] / "docs/guides/read-packs.md"


def read_example(text: str) -> str:
    """Return the example that contains a text."""
    blocks = [block.split("```")[0] for block in README.read_text().split("```python\n")[1:]]
    [example] = [block for block in blocks if text in block]
    return example
