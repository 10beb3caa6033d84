# Alignment at resolution 256, which only trains the new embeddings: the paper's Table 2.
#   nextscale pack mixture_alignment
#
# Each `share` is a fraction of the tokens: the table's number of documents times their mean length.
# The number of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in
# the paper's totals.
#
#   t2i             5M x    961 =      4.8G  49.97%  (100 of the caption + 860 codes + 1)
#   i2t             5M x    962 =      4.8G  50.03%  (860 codes + 2 + 100 of the caption)
#   together                           9.6G          (the paper says 0.01T)

kind: mixture
name: alignment
workspace: workspace/nextflow
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}     # See train_tokenizer_full.

components:
  - {name: t2i, recipe: photos.yaml, level: 256, share: 0.4997, tasks: [t2i]}
  - {name: i2t, recipe: understanding.yaml, level: 256, share: 0.5003}

# Later stages use these datasets. The files of their held-out samples are excluded here, too.
later_recipes: [conversations.yaml, web_documents.yaml, edits.yaml, subjects.yaml]

num_tokens: 9_600_000_000      # Takes a random subset of the pre-training data.
packing:
  tokens_per_pack: 20480
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1             # Drops this fraction of the prompts, for classifier-free guidance.
split_at_images: false         # Whether to split clips and pages that do not fit into one pack.
