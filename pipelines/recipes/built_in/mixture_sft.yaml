# Supervised fine-tuning (SFT) at level 1024: the mixture of the paper's Table 2.
#   nextscale mix mixture_sft
#
# Shares are shares of tokens: the table's number of documents times their mean length. The number
# of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in the paper's totals.
#
#   text            5M x    470 =      2.4G  16.78%
#   t2i             1M x  9,726 =      9.7G  69.44%  (100 of the caption + 9,625 codes + 1)
#   edit          0.1M x 19,313 =      1.9G  13.79%  (9,625 + 2, 60 of the instruction, 9,625 + 1)
#   together                          14.0G          (the paper says 0.02T)

name: sft
workspace: workspace/nextflow

components:
  - {name: text, tokens: chats-256, tasks: [text], share: 0.1678}
  - {name: t2i, tokens: photos-1024, tasks: [t2i], share: 0.6944}
  - {name: edit, tokens: edits-1024, tasks: [edit], share: 0.1379}

num_tokens: null           # null: as many as possible if each component is used once
packing: {tokens_per_pack: 20480, token_slack: 1.25}
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1         # for classifier-free guidance
split_at_images: false     # cut documents that exceed a pack
