"""Let several operators share the features of one image encoder."""

from collections.abc import Iterable
from dataclasses import fields, is_dataclass, replace

from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator


def has_encoder_field(operator: Operator) -> bool:
    """Return whether a recipe may give an operator its encoder."""
    return is_dataclass(operator) and "encoder" in {field.name for field in fields(operator)}


def use_encoder[T](operator: T, encoder: ImageFeatures | None) -> T:
    """Return the operator with the recipe's ``encoder``, unless it has its own or takes none."""
    if not isinstance(operator, Operator) or not has_encoder_field(operator):
        return operator
    if encoder and operator.takes_encoder(encoder):
        return replace(operator, encoder=operator.encoder or encoder)  # type: ignore[type-var]
    return operator


def encoders_of(operators: Iterable[Operator]) -> tuple[ImageFeatures, ...]:
    """Return the distinct image encoders that the operators need.

    If encoders differ only in device or batch size, the first one is used.
    """
    encoders: dict[str, ImageFeatures] = {}
    for operator in operators:
        if operator.encoder:
            encoders.setdefault(operator.encoder.column, operator.encoder)
    return tuple(encoders.values())


def with_encoders(operators: Iterable[Operator]) -> tuple[Operator, ...]:
    """Return the operators, preceded by the distinct image encoders whose features they read."""
    operators = tuple(operators)
    return (*encoders_of(operators), *operators)
