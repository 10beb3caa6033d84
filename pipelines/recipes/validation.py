"""Check that a recipe's sections agree with each other. Each function raises ConfigError."""

from collections.abc import Iterable

from nextscale.infra.errors import ConfigError
from nextscale.operators.image.coordinates import find_unitless_shape
from nextscale.pipelines.decisions.columns import rule_columns
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.recipes.sections import Pack, Tokenize


def check_unique(kind: str, names: Iterable[str]) -> None:
    """Raise ConfigError if a name appears twice."""
    seen: set[str] = set()
    for name in names:
        if name in seen:
            raise ConfigError(f"duplicate {kind} name `{name}`: rename one")
        seen.add(name)


def check_hold_out(hold_out: float, hold_out_by: str | None, *, has_scores: bool) -> None:
    """Raise ConfigError if the settings of the validation split are invalid."""
    if hold_out and not has_scores:
        raise ConfigError(
            f"hold_out is {hold_out}, but without scores, duplicates of held-out files "
            "cannot be found: add a score group, or remove `scores`"
        )
    if hold_out_by is not None:
        if not hold_out:
            raise ConfigError("hold_out_by is set, but hold_out is 0: raise hold_out")
        check_expression(hold_out_by, rule_columns(), "hold_out_by")


def check_noise_variants(
    tokenize: Tokenize | None, pack: Pack | None, decide: Decide, noise_rates: tuple[str, ...]
) -> None:
    """Raise ConfigError if the noise variants (token tables) would be equal or unused."""
    if tokenize is None or tokenize.noise_variants == 1:
        return

    noise_variants = tokenize.noise_variants
    operator = tokenize.operator
    rates = {name: getattr(operator, name) for name in noise_rates}
    # Each kind of tokenizer has one setting that turns off the noise, whatever the rates are.
    # It then replaces the rates as a rate of 0, so that the error below names it as the cause.
    if operator.tokenizer.bitwise and not operator.max_flipped:
        rates = {"max_flipped": 0.0}
    elif not operator.tokenizer.bitwise and operator.top_k == 1:
        rates = {"top_k": 0.0}
    if not any(rates.values()):
        cause = " and ".join(f"tokenize.operator.{name}" for name in rates) or "the media"
        raise ConfigError(
            f"tokenize.noise_variants is {noise_variants}, but {cause} adds no noise, so that "
            "all would be equal: set noise_variants to 1"
        )

    if pack and pack.repeats == 1 and decide.balance is None:
        raise ConfigError(
            f"tokenize.noise_variants is {noise_variants}, but every document is packed once: "
            f"set pack.repeats to {noise_variants}, or noise_variants to 1"
        )


def check_pixel_level(tokenize: Tokenize | None, level: int) -> None:
    """Raise ConfigError if the tokens are smaller than the images that coordinates refer to."""
    if tokenize and tokenize.operator.level < level:
        raise ConfigError(
            f"tokenize.operator.level is {tokenize.operator.level}, but coordinates in pixels "
            f"refer to the documents of level {level}: "
            f"set documents.level={tokenize.operator.level}"
        )


def check_unknown_unit(
    tokenize: Tokenize | None, level: int, source: str, texts: Iterable[str]
) -> None:
    """Raise ConfigError if the tokens are smaller than the documents, and a text may have pixels.

    Most captions have no coordinates, so `check_pixel_level` would refuse too many recipes.
    """
    if tokenize is None or tokenize.operator.level >= level:
        return
    if shape := find_unitless_shape(texts):
        raise ConfigError(
            f"source `{source}`: if coordinates such as {shape} are pixels, they do not fit the "
            f"tokens of level {tokenize.operator.level}: set documents.level="
            f"{tokenize.operator.level}, or else documents.coordinates to `thousandths` or `ignore`"
        )


def check_level(tokenize: Tokenize | None, level: int | None) -> None:
    """Raise ConfigError if the tokens need larger images than the documents store."""
    if tokenize and level and tokenize.operator.level > level:
        raise ConfigError(
            f"tokenize.operator.level is {tokenize.operator.level}, but the documents "
            f"store images of resolution {level}: raise documents.level, or lower the "
            "other"
        )
