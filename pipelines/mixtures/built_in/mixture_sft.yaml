# Supervised fine-tuning (SFT) at resolution 1024: the mixture of the paper's Table 2.
#   nextscale pack mixture_sft
#
# Each `share` is a fraction of the tokens: the table's number of documents times their mean length.
# The number of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in
# the paper's totals.
#
#   text            5M x    470 =      2.4G  16.78%
#   t2i             1M x  9,726 =      9.7G  69.44%  (100 of the caption + 9,625 codes + 1)
#   edit          0.1M x 19,313 =      1.9G  13.79%  (9,625 + 2, 60 of the instruction, 9,625 + 1)
#   together                          14.0G          (the paper says 0.02T)
#
# With `chat`, images and edits are dialogues in which only the response has loss (3.2.4). `top` and
# `where` select the best of continued training. The thresholds are our choice.

kind: mixture
name: sft
workspace: workspace/nextflow
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}     # See train_tokenizer_full.

components:
  - {name: text, recipe: chats.yaml, share: 0.1678}
  - name: t2i
    recipe: photos.yaml
    level: 1024
    share: 0.6944
    top: 0.1                 # Takes this fraction of each topic, which is then resampled.
    by: aesthetic
    within: topic
    chat: true
  - name: edit
    recipe: edits.yaml
    level: 1024
    share: 0.1379
    where: "least(edit_followed, edit_preserved, edit_natural) >= 4.5"
    chat: true

num_tokens: 14_000_000_000     # Takes a random subset of the selected documents.
packing:
  tokens_per_pack: 32768       # An edit fits into one pack, together with an image.
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1             # Drops this fraction of the prompts, for classifier-free guidance.
split_at_images: false         # Whether to split clips and pages that do not fit into one pack.
