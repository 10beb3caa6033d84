# Pre-training at resolution 1024: the mixture of the paper's Table 2.
#   nextscale pack mixture_pretrain_1024
#
# Each `share` is a fraction of the tokens: the table's number of documents times their mean length.
# The number of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in
# the paper's totals.
#
#   text           47M x    470 =     22.1G  12.80%
#   t2i            10M x  9,726 =     97.3G  56.36%  (100 of the caption + 9,625 codes + 1)
#   edit            2M x 19,313 =     38.6G  22.39%  (9,625 + 2, 60 of the instruction, 9,625 + 1)
#   interleaved   0.5M x 29,178 =     14.6G   8.45%  (3 frames of 100 + 9,625 + 1)
#   together                         172.6G          (the paper says 0.2T)
#
# The paper does not state how its edits are divided: a fifth of their tokens are subjects here.
# It does not state its thresholds either. As Qwen-Image does, we take the best images of each topic.

kind: mixture
name: pretrain-1024
workspace: workspace/nextflow
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}     # See train_tokenizer_full.

components:
  - {name: text, recipe: texts.yaml, share: 0.1280}
  - name: t2i
    recipe: photos.yaml
    level: 1024
    share: 0.5636
    top: 0.5                 # Takes this fraction of each topic, which is then resampled.
    by: aesthetic
    within: topic
  - {name: edit, recipe: edits.yaml, level: 1024, share: 0.1791}
  - {name: edit-subjects, recipe: subjects.yaml, level: 1024, share: 0.0448}
  - {name: interleaved-clips, recipe: clips.yaml, level: 1024, share: 0.0845}

num_tokens: 172_600_000_000    # Takes a random subset of the selected documents.
packing:
  tokens_per_pack: 32768       # An edit with two input images fits. Below 7B, use 40960.
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1             # Drops this fraction of the prompts, for classifier-free guidance.
split_at_images: true          # Whether to split clips and pages that do not fit into one pack.
