"""Compute the calibration of the tokenizer `latent` from a sample of the documents, once."""

import logging
import os

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tokenize_offline.tokenizers.latent import Latent

logger = logging.getLogger(__name__)

NUM_IMAGES, MIN_IMAGES = 48, 16


def calibrate_tokenizer(recipe: Recipe, documents: TableRecord) -> None:
    """Write the calibration of the recipe's tokenizer if it needs one. Call this before its use.

    The file is never replaced, so codes keep their meaning if the dataset changes. It contains only
    means and variances. Raises ConfigError if there are too few images.
    """
    tokenizer = recipe.tokenizer
    if not isinstance(tokenizer, Latent) or not tokenizer.needs_calibration:
        return
    from nextscale.tokenize_offline.latent.calibrate import calibrate  # imports PyTorch

    files = _sample_images(recipe.storage, documents)
    if len(files) < MIN_IMAGES:
        raise ConfigError(
            f"the calibration of {tokenizer.model} needs {MIN_IMAGES} images, but "
            f"{documents.table} has {len(files)}: add images (for `estimate`: --rows), or set "
            "`tokenizer.calibration` to the codebook.safetensors of other packs"
        )
    logger.info(f"  calibrating {tokenizer.model} with {len(files)} images, only this once")
    images = [decode(data).rgb for data in files]
    calibration = calibrate(
        tokenizer.files, tokenizer.schedules, images, tokenizer.bits, choose_device()
    )
    folder, name = os.path.split(tokenizer.calibration_path)
    if tokenizer.needs_calibration:  # another run may have been faster
        Storage(folder).write(name, calibration.to_bytes())


def _sample_images(storage: Storage, documents: TableRecord) -> list[bytes]:
    """Return different images of random documents: the first of each, and then further ones."""
    table, order = scan(storage, documents), f"{uniform_sql('doc_id', 0)}, doc_id"
    with catalog.connect(storage, views=False) as con:
        ids = con.sql(
            f"SELECT doc_id FROM {table} WHERE error IS NULL AND task <> 'text' "
            f"ORDER BY {order} LIMIT {2 * NUM_IMAGES}"
        ).fetchall()
        # Literals let DuckDB skip the row groups without a chosen document.
        chosen = ", ".join(literal(doc_id) for (doc_id,) in ids) or "NULL"
        rows = con.sql(
            "SELECT list_transform(list_filter(segments, lambda s: s.kind = 'image'), "
            f"lambda s: s.image) FROM {table} WHERE doc_id IN ({chosen}) ORDER BY {order}"
        ).fetchall()
    numbered = [(number, data) for (images,) in rows for number, data in enumerate(images)]
    numbered.sort(key=lambda pair: pair[0])
    return list(dict.fromkeys(data for _, data in numbered))[:NUM_IMAGES]
