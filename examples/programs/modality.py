"""Read files of source code as texts."""

from pathlib import Path

from nextscale.pipelines.texts.modality import Texts


class Programs(Texts):
    """Files of source code in folders and tars, which are curated as texts."""

    name = "program"
    plural = "programs"
    heading = "Source code"
    recipe = f"{__package__}.recipe:ProgramRecipe"
    starter = Path(__file__).with_name("starter.yaml")
    kinds = ("folder", "webdataset")
    suffixes = frozenset({"py", "c"})
