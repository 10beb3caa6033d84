"""Image edits. Recipes and stored tables call an edit a ``pair``."""

from nextscale.pipelines.features import Registration

REGISTRATION = Registration(
    media="pair",
    modality="nextscale.pipelines.edits.modality:Edits",
    position=4,
    default_for=("pairs",),
    columns="nextscale.pipelines.edits.columns:PairColumns",
)
