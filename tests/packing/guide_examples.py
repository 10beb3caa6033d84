"""Extract the code examples from the guide to reading packs."""

from pathlib import Path
from typing import Any

import torch

import nextscale

README = Path(__file__).parents[2] / "docs/guides/read-packs.md"


def read_example(text: str) -> str:
    """Return the example that contains a text."""
    blocks = [block.split("```")[0] for block in README.read_text().split("```python\n")[1:]]
    [example] = [block for block in blocks if text in block]
    return example


def create_guide_model(packs: nextscale.Packs, language_model: Any = None) -> torch.nn.Module:
    """Return the guide's `PackModel`, by default around a tiny Qwen2 with a tied head."""
    if language_model is None:
        from transformers import Qwen2Config, Qwen2ForCausalLM

        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
        heads = {"num_attention_heads": 1, "num_key_value_heads": 1}
        config = Qwen2Config(
            vocab_size=packs.metadata.vocabulary.first_code,
            tie_word_embeddings=True,
            **sizes,
            **heads,
        )
        language_model = Qwen2ForCausalLM(config)
    names: dict[str, Any] = {}
    exec(read_example("class PackModel"), names)  # The code comes from our own documentation.
    return names["PackModel"](language_model, packs)
