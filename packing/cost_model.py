"""Convert the ``cost_model`` of a recipe into coefficients. These are its possible values:

qwen2.5-7b                  FLOPs of a model in `packing.cost.PRESETS`
trained                     FLOPs of the model in the recipe's `train` section
workspace/calibration.json  seconds, measured by `nextscale packs calibrate`
"""

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Vocabulary
from nextscale.packing.calibration import read_calibration
from nextscale.packing.cost import PRESETS, Coefficients, ModelShape, flop_coefficients, qwen2_5

TRAINED = "trained"


def check_cost_model(name: str) -> None:
    """Raise ConfigError if a ``cost_model`` does not exist."""
    if name == TRAINED or name in PRESETS:
        return
    if not name.endswith(".json"):
        raise ConfigError(
            f"cost_model is {name!r}: use one of {', '.join(PRESETS)}, {TRAINED}, or a .json file "
            "written by `nextscale packs calibrate`"
        )
    read_calibration(name)  # Raises ConfigError if the file is missing or invalid.


def cost_coefficients(
    name: str, vocabulary: Vocabulary, checkpointing: bool, trained: ModelShape | None = None
) -> Coefficients:
    """Return the coefficients of a ``cost_model``.

    Args:
        name: A preset, `TRAINED`, or the path of a calibration file.
        vocabulary: The vocabulary of the tokens, whose codes determine a preset's output heads.
        checkpointing: Whether training uses activation checkpointing. A calibration ignores this,
            because its measured times already include the effect.
        trained: The shape of the recipe's own model.

    Raises:
        ValueError: The cost model does not exist, or it is `TRAINED` and ``trained`` is None.
    """
    check_cost_model(name)
    if name in PRESETS:
        return flop_coefficients(qwen2_5(PRESETS[name], vocabulary), checkpointing=checkpointing)
    if name != TRAINED:
        return read_calibration(name)
    if trained is None:
        raise ValueError(f"cost_model is {TRAINED}, but no model is trained: use a preset")
    return flop_coefficients(trained, checkpointing=checkpointing)
