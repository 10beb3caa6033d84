"""Compute the calibration of the tokenizer `latent` once, and check that later data fits it."""

import logging
import os
from itertools import chain, zip_longest

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.sources.document_pixels import with_pixels
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.pipelines.stages.settings import CodeSettings
from nextscale.tokenize_offline.tokenizers.latent import Latent

logger = logging.getLogger(__name__)

NUM_IMAGES = 48
MIN_IMAGES = 16
# With sd-vae-ft-mse, the error ratio of photographs was up to 1.3 after a calibration on other
# photographs, and at least 2.6 after a calibration on texts or drawings.
MAX_RESIDUAL_RATIO = 2.0


def needs_calibration(recipe: CodeSettings) -> bool:
    """Return whether `calibrate_tokenizer` must run before the recipe's tokenizer can be used."""
    return isinstance(recipe.tokenizer, Latent) and recipe.tokenizer.needs_calibration


def calibrate_tokenizer(recipe: CodeSettings, *documents: TableRecord) -> None:
    """Fit and store the calibration of a `latent` tokenizer, unless it has one already.

    Call this before the recipe's tokenizer is used. The tables in ``documents`` contribute images
    in turn, so that all datasets of a mixture are represented.

    The file is never replaced, so codes keep their meaning if the dataset changes. It contains only
    means and variances. Raises ConfigError if there are too few images.
    """
    tokenizer = recipe.tokenizer
    if not isinstance(tokenizer, Latent) or not tokenizer.needs_calibration:
        return

    from nextscale.tokenize_offline.latent.calibrate import calibrate  # This imports PyTorch.

    samples = [_sample_images(recipe.storage, table) for table in documents]
    interleaved = [data for data in chain.from_iterable(zip_longest(*samples)) if data]
    files = list(dict.fromkeys(interleaved))[:NUM_IMAGES]
    if len(files) < MIN_IMAGES:
        tables = " with ".join(record.table for record in documents)
        raise ConfigError(
            f"the calibration of {tokenizer.model} needs {MIN_IMAGES} images, but "
            f"{tables} has {len(files)}: add images (for `estimate`: --rows), or set "
            "`tokenizer.calibration` to the codebook.safetensors of other packs"
        )

    logger.info(f"  calibrating {tokenizer.model} with {len(files)} images, only this once")
    images = [decode(data).rgb for data in files]
    calibration = calibrate(
        tokenizer.files, tokenizer.schedules, images, tokenizer.bits, choose_device()
    )
    folder, name = os.path.split(tokenizer.calibration_path)
    if tokenizer.needs_calibration:  # Another run may have written the file in the meantime.
        Storage(folder).write(name, calibration.to_bytes())


def check_calibration(recipe: CodeSettings, documents: TableRecord) -> None:
    """Warn if the tokenizer quantizes these documents much worse than its calibration images.

    The check has to encode some images. It therefore only runs before a new tokens table is
    computed, and whenever the number of documents passes a power of two.
    """
    tokenizer = recipe.tokenizer
    # `recipe.level` is the image size, such as 256. It is None for a dataset without images.
    if not isinstance(tokenizer, Latent) or tokenizer.needs_calibration or recipe.level is None:
        return

    phase = token_phases(recipe, documents)[0]
    tokens = stored(recipe.storage, phase)
    # Existing tokens only count if they were computed with the same settings (`row_spec`).
    num_tokenized = tokens.num_rows if tokens and tokens.row_spec == phase.row_spec else 0
    if documents.num_rows.bit_length() <= num_tokenized.bit_length():
        return

    calibration = read_calibration(tokenizer.calibration_path)
    if recipe.level not in calibration.residuals:  # Bundled calibrations store no baseline error.
        return
    files = _sample_images(recipe.storage, documents)
    if not files:
        return

    from nextscale.tokenize_offline.latent.calibrate import residual_ratio  # This imports PyTorch.

    images = [decode(data).rgb for data in files]
    ratio = residual_ratio(
        tokenizer.files, tokenizer.schedules, calibration, images, recipe.level, choose_device()
    )
    if ratio > MAX_RESIDUAL_RATIO:
        fix = "remove `tokenizer.calibration`" if tokenizer.calibration else "delete this file"
        logger.warning(
            f"  note: the codes of {documents.table} have {ratio:.1f} times the squared error of "
            f"the images on which {tokenizer.calibration_path} was fitted. To calibrate again, "
            f"{fix} and run this recipe again, or a mixture of all datasets. This changes all "
            "codes, so trained models will not fit the new packs"
        )


def _sample_images(storage: Storage, documents: TableRecord) -> list[bytes]:
    """Return up to `NUM_IMAGES` distinct image files from a reproducible sample of documents.

    For variety, the first image of every document is taken before any second image.
    """
    table = scan(storage, documents)
    order = f"{uniform_sql(Purpose.CALIBRATION, 'doc_id')}, doc_id"
    with databases.borrow(storage) as con:
        ids = con.sql(
            f"SELECT doc_id FROM {table} WHERE error IS NULL AND task <> 'text' "
            f"ORDER BY {order} LIMIT {2 * NUM_IMAGES}"
        ).fetchall()
        # Literals let DuckDB skip the row groups without a chosen document.
        chosen = ", ".join(literal(doc_id) for (doc_id,) in ids) or "NULL"
        rows = con.sql(
            f"SELECT error, segments FROM {table} WHERE doc_id IN ({chosen}) ORDER BY {order}"
        ).to_arrow_table()

    numbered: list[tuple[int, bytes]] = []
    for segments in with_pixels(storage, documents, rows)["segments"].to_pylist():
        images = [segment["image"] for segment in segments or () if segment["kind"] == "image"]
        numbered.extend(enumerate(images))
    numbered.sort(key=lambda pair: pair[0])
    distinct = list(dict.fromkeys(data for _, data in numbered))
    return distinct[:NUM_IMAGES]
