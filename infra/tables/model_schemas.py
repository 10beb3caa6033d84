"""The schemas of the tables about trained models."""

import pyarrow as pa

from nextscale.infra.schema import column, make_schema

EVALUATIONS = make_schema(
    column("name", pa.string(), "", "Unique name, composed of measure, grouping and group."),
    column("measure", pa.string(), "", "What was measured, such as loss, mmd or a score."),
    column(
        "grouping",
        pa.string(),
        "",
        "How the results are grouped: all, task, source, topic, scale or images.",
    ),
    column(
        "group",
        pa.string(),
        "",
        "The group within the grouping. For images: generated, reconstructed or real.",
    ),
    column("value", pa.float64(), "", "The mean of the measure. Losses are in nats."),
    column(
        "low",
        pa.float64(),
        "",
        "The lower bound of the 95% interval. Null for a single observation.",
    ),
    column("high", pa.float64(), "", "The upper bound of the 95% interval."),
    column("count", pa.int64(), "count", "The number of documents, prompts or images."),
)
TRAININGS = make_schema(
    column("name", pa.string(), "", "Unique name, composed of variant and seed."),
    column(
        "variant",
        pa.string(),
        "",
        "The name of the variant, or `random-<documents>` for a random subset.",
    ),
    column("seed", pa.int32(), "", "The seed of the training run, counted from 0."),
    column("changes", pa.string(), "JSON", "The variant's changes to the recipe."),
    column(
        "num_documents",
        pa.int64(),
        "count",
        "The number of distinct documents, not counting documents from `mix`.",
    ),
    column("num_tokens", pa.int64(), "tokens", "The number of tokens in the run's packs."),
    column("epochs", pa.float64(), "", "How often the packs repeat the variant's documents."),
    column(
        "model", pa.string(), "", "The folder of the exported model. Null if training diverged."
    ),
    column("divergence", pa.string(), "", "How training diverged. Null if it completed."),
    column(
        "measures",
        pa.map_(pa.string(), pa.float64()),
        "",
        "The mean of each measure on the held-out set.",
    ),
)
COMPARISONS = make_schema(
    column("name", pa.string(), "", "Unique name, composed of variant, reference and measure."),
    column("variant", pa.string(), "", "The name of the variant."),
    column(
        "reference",
        pa.string(),
        "",
        "What the variant is compared with: the baseline, or a random subset of the same size.",
    ),
    column("measure", pa.string(), "", "What was measured, such as image_loss, mmd or a score."),
    column("is_primary", pa.bool_(), "", "Whether this is the experiment's main `measure`."),
    column(
        "verdict",
        pa.string(),
        "",
        "The outcome: better, worse, undecided, or diverged if any seed has diverged.",
    ),
    column("value", pa.float64(), "", "The variant's mean over the seeds."),
    column("difference", pa.float64(), "", "The variant's mean minus the reference's mean."),
    column(
        "low",
        pa.float64(),
        "",
        "The lower bound of the difference. All intervals of a measure hold jointly with 95% "
        "confidence.",
    ),
    column("high", pa.float64(), "", "The upper bound of the difference."),
    column(
        "seeds_needed",
        pa.int32(),
        "count",
        "The number of seeds needed to settle an undecided verdict. Null for more than 1,000.",
    ),
)
