"""Loops and options of the local engine. `test_real_models.py` checks its answers."""

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.local_model import is_loop


def test_loops():
    start, sentence = list(range(100, 110)), list(range(8))
    assert is_loop(start + sentence * 3)
    assert is_loop(start + [7] * 18)
    assert not is_loop(start + sentence * 2 + sentence[:-1])
    assert not is_loop([*start, 0, 0, 0])  # a number such as 1000
    assert not is_loop(start + sentence * 3 + [99])


@pytest.mark.integration
@pytest.mark.parametrize("section", ["processor_options", "extra_body"])
def test_misspelled_options_are_found_before_the_work(smolvlm, section):
    caption = Caption(engine="transformers", model=smolvlm, **{section: {"spilt": True}})
    with pytest.raises(ConfigError, match=f"{section}.spilt is unknown"):
        caption.prepare()
