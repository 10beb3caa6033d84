"""A recipe names a cost model, which determines the cost coefficients."""

import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Vocabulary
from nextscale.packing.calibration import Calibration, FittedCoefficients, write_calibration
from nextscale.packing.cost import PRESETS, Coefficients, ModelShape, flop_coefficients, qwen2_5
from nextscale.packing.cost_model import check_cost_model, cost_coefficients
from nextscale.pipelines.recipes.sections import Pack

VOCABULARY = Vocabulary(num_codes=64, text_size=234)
SHAPE = ModelShape(64, 2, 4, 2, 16, 128, VOCABULARY)
MEASURED = Coefficients(1e-6, 2e-9, 3e-7, 0.01, "s", per_cell=4e-8, per_code_target=5e-9)


@pytest.mark.parametrize("name", PRESETS)
def test_presets_are_shapes_with_the_tokenizers_codes(name):
    # The tokenizer has 64 codes, which enlarge the preset's output head.
    coefficients = cost_coefficients(name, VOCABULARY, checkpointing=True)
    assert coefficients == flop_coefficients(qwen2_5(PRESETS[name], VOCABULARY), checkpointing=True)
    assert build(Pack, {"cost_model": name}).cost_model == name


def test_a_calibration_is_taken_as_it_was_measured(tmp_path):
    path = str(tmp_path / "calibration.json")

    # Only the coefficients `MEASURED` matter here. The other values describe the measurement.
    measured = Calibration(
        FittedCoefficients(MEASURED, 8, 0.01, 2.0), SHAPE, "cpu", "float32", 1, 1, 1, False
    )
    write_calibration(path, measured)

    # Neither the 64 codes nor checkpointing change measured coefficients.
    assert cost_coefficients(path, VOCABULARY, checkpointing=True) == MEASURED
    assert build(Pack, {"cost_model": path}).cost_model == path


def test_the_trained_model_must_be_given():
    """The cost model "trained" needs the shape of the recipe's model as its last argument."""
    assert cost_coefficients("trained", VOCABULARY, False, SHAPE) == flop_coefficients(SHAPE)
    with pytest.raises(ValueError, match="use a preset"):
        cost_coefficients("trained", VOCABULARY, False)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("qwen2.5-8b", r"cost_model is 'qwen2\.5-8b': use one of qwen2\.5-0\.5b, "),
        ("none.json", "calibration none.json does not exist"),
        ("", "cost_model is ''"),
    ],
)
def test_an_unknown_cost_model_is_refused(name, message):
    with pytest.raises(ValueError, match=message):
        check_cost_model(name)
    with pytest.raises(ConfigError, match=message) as error:
        build(Pack, {"cost_model": name}, "pack")
    assert "\n" not in str(error.value)
