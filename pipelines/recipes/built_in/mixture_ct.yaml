# Continued training (CT) at level 1024: the mixture of the paper's Table 2.
#   nextscale mix mixture_ct
#
# Shares are shares of tokens: the table's number of documents times their mean length. The number
# of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in the paper's totals.
#
#   text           47M x    470 =     22.1G  14.90%
#   t2i             9M x  9,726 =     87.5G  59.04%  (100 of the caption + 9,625 codes + 1)
#   edit            2M x 19,313 =     38.6G  26.05%  (9,625 + 2, 60 of the instruction, 9,625 + 1)
#   together                         148.2G          (the paper says 0.2T)

name: ct
workspace: workspace/nextflow

components:
  - {name: text, tokens: texts-256, tasks: [text], share: 0.1490}
  - {name: t2i, tokens: photos-1024, tasks: [t2i], share: 0.5904}
  - {name: edit, tokens: edits-1024, tasks: [edit], share: 0.2605}

num_tokens: null           # null: as many as possible if each component is used once
packing: {tokens_per_pack: 20480, token_slack: 1.25}
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1         # for classifier-free guidance
split_at_images: false     # cut documents that exceed a pack
