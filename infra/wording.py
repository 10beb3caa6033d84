"""Format amounts for messages."""


def count_of(number: int, plural: str) -> str:
    """Return a text such as "1,024 files" or "1 file", for a plural that ends in "s"."""
    return f"{number:,} {plural.removesuffix('s') if number == 1 else plural}"
