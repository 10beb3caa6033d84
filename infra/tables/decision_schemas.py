"""The schemas of the tables that decide what becomes of each sample."""

import pyarrow as pa

from nextscale.infra.schema import column, make_schema

DECISIONS = make_schema(
    column("sample_id", pa.string(), "", "The id of the sample."),
    column(
        "status",
        pa.string(),
        "",
        "The outcome of this step: kept, rejected or failed. The view `results` has the final "
        "status.",
    ),
    column(
        "reason",
        pa.string(),
        "",
        "The first rule that the sample fails, `<rule>:missing`, `balance:<topic>`, `override`, "
        "`quota_waived`, or the failed stage.",
    ),
    column("failed_rules", pa.list_(pa.string()), "", "All rules that the sample fails, in order."),
    column("topic", pa.string(), "", "The value by which samples are balanced, such as the topic."),
    column("repeats", pa.int32(), "count", "How often the sample is used. 0 unless it is kept."),
)
OUTCOMES = make_schema(
    column("sample_id", pa.string(), "", "The id of the sample."),
    column("source", pa.string(), "", "The name of the source."),
    column("status", pa.string(), "", "As in `results`: kept, rejected or failed."),
    column("reason", pa.string(), "", "As in `results`."),
    column("topic", pa.string(), "", "The value by which samples are balanced, such as the topic."),
    column("repeats", pa.int32(), "count", "How often the sample is used, as in `results`."),
    column("no_tokens", pa.string(), "", "Why a kept sample gets no tokens, as `<stage>:<type>`."),
    column(
        "ended_in",
        pa.string(),
        "",
        "The kind of table in which the sample was lost or got `no_tokens`: decisions, frames, "
        "captions, caption_decisions, documents or tokens. Otherwise, it is null.",
    ),
)
HELD_OUT = make_schema(
    column(
        "sample_id", pa.string(), "", "The id of a sample that is excluded from the training packs."
    ),
    column(
        "role",
        pa.string(),
        "",
        "`validation`, `related` for a sample that is related to a validation sample, or "
        "`uncertain_copy` for one that may show its image.",
    ),
    column("resembles", pa.string(), "", "The validation sample that an uncertain copy resembles."),
)
DROPPED = make_schema(
    column(
        "entry", pa.string(), "", "The number of the row. A sample may have shown several files."
    ),
    column("sample_id", pa.string(), "", "The id of a sample with an override, or of a copy."),
    column("reason", pa.string(), "", "For a copy, `override` or `uncertain_copy`."),
    column("resembles", pa.string(), "", "For a copy, the id of the dropped sample."),
    column(
        "name_hash",
        pa.string(),
        "",
        "A hash of the key or id in the override. This and the next columns are null for a copy.",
    ),
    column("content_hash", pa.string(), "", "The hash of what the sample has contained."),
    column("start_s", pa.float64(), "seconds", "The start of a clip in its video."),
    column("end_s", pa.float64(), "seconds", "The end of a clip in its video."),
    column("length", pa.int64(), "bytes", "The size of its file, if the source lists it."),
    column("caption_hash", pa.string(), "", "A hash of the caption, if only one row is meant."),
    column(
        "admits",
        pa.string(),
        "",
        "For a `keep`, a hash of what it has first applied to. Takedowns still hold anything else.",
    ),
    column("image", pa.string(), "", "The hash of one of the images of a dropped sample."),
    column("position", pa.int32(), "", "The place of this image in the sample."),
    column("phash", pa.uint64(), "bits", "The perceptual hash of the image or clip."),
    column("appearance", pa.binary(), "", "Its `tiny_thumbnail` or its `frame_changes`."),
)
DUPLICATES = make_schema(
    column("sample_id", pa.string(), "", "The id of the sample."),
    column("group", pa.string(), "", "The sample_id of the duplicate group's representative."),
    column(
        "representative",
        pa.bool_(),
        "",
        "Whether this is the sample that deduplication keeps from its group.",
    ),
    column(
        "group_size",
        pa.int64(),
        "count",
        "The number of samples in the group, including the representative.",
    ),
    column(
        "group_captions",
        pa.int64(),
        "count",
        "The number of distinct captions in the group. Having no caption counts as one.",
    ),
)
