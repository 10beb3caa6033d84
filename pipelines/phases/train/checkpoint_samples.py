"""Draw fixed prompts from each checkpoint of a run, for ``training.html``."""

import tempfile
from collections.abc import Callable
from pathlib import Path

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.packing.packs import open_packs
from nextscale.pipelines.pages.thumbnails import thumbnail
from nextscale.pipelines.phases.train.page import SAMPLES, write_train_page
from nextscale.pipelines.phases.train.trained_model import TrainedModel
from nextscale.tokenize_offline import text
from nextscale.tokenize_offline.protocol import VisualTokenizer, tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.export import export


def prepare_samples(
    config: TrainConfig, tokenizer: VisualTokenizer | None, vocabulary: str
) -> Callable[[Path], None]:
    """Return a function that draws ``config.prompts`` from a checkpoint, and updates the page.

    It loads a second copy of the model. Raises ConfigError if the packs have other tokenizers.
    """
    packs = open_packs(config.packs).metadata
    tokenizer = tokenizer or Nextscale()
    identities = tokenizer_id(tokenizer), text.identity(vocabulary)
    if (packs.tokenizer_id, packs.vocabulary_id) != identities:
        raise ConfigError(
            f"prompts need the tokenizers of {config.packs}, which are not the bundled ones: "
            "remove `prompts`, or train from the recipe of the dataset"
        )

    def draw(folder: Path) -> None:
        with tempfile.TemporaryDirectory(dir=config.output) as exported:
            export(folder, exported)
            model = TrainedModel(exported, tokenizer, vocabulary)
            images = map(thumbnail, model.draw(config.prompts))
        samples = {
            "step": model.metadata.step,
            "images": dict(zip(config.prompts, images, strict=True)),
        }
        Storage(config.output).write_json(f"{SAMPLES}/{folder.name}.json", samples)
        write_train_page(f"{config.output}/log.jsonl", f"{config.output}/training.html")

    return draw
