# Continued training (CT) at resolution 1024: the mixture of the paper's Table 2.
#   nextscale pack mixture_ct
#
# Each `share` is a fraction of the tokens: the table's number of documents times their mean length.
# The number of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in
# the paper's totals.
#
#   text           47M x    470 =     22.1G  14.90%
#   t2i             9M x  9,726 =     87.5G  59.04%  (100 of the caption + 9,625 codes + 1)
#   edit            2M x 19,313 =     38.6G  26.05%  (9,625 + 2, 60 of the instruction, 9,625 + 1)
#   together                         148.2G          (the paper says 0.2T)
#
# `top` and `where` select from the data of pre-training. The paper does not state its thresholds:
# choose them with `nextscale report photos`. Add its synthetic images as another component.

kind: mixture
name: ct
workspace: workspace/nextflow
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}     # See train_tokenizer_full.

components:
  - {name: text, recipe: texts.yaml, share: 0.1490}
  - name: t2i
    recipe: photos.yaml
    level: 1024
    share: 0.5904
    top: 0.25                # Takes this fraction of each topic, which is then resampled.
    by: aesthetic
    within: topic
  - name: edit
    recipe: edits.yaml
    level: 1024
    share: 0.2605
    where: "least(edit_followed, edit_preserved, edit_natural) >= 4"

num_tokens: 148_200_000_000    # Takes a random subset of the selected documents.
packing:
  tokens_per_pack: 32768       # An edit fits into one pack, together with an image.
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1             # Drops this fraction of the prompts, for classifier-free guidance.
split_at_images: false         # Whether to split clips and pages that do not fit into one pack.
