"""The wording of the errors that test_real_vllm.py causes with the real vLLM."""

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm import vllm_server


def test_a_similar_setting_of_vllm_is_suggested():
    with pytest.raises(ConfigError, match=r"`extra_body\.top_pp`: did you mean `top_p`\?"):
        vllm_server._check_names("extra_body", ["top_pp"], known=["seed", "top_p"])
