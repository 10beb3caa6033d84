# Pre-training at level 1024: the mixture of the paper's Table 2.
#   nextscale mix mixture_pretrain_1024
#
# Shares are shares of tokens: the table's number of documents times their mean length. The number
# of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in the paper's totals.
#
#   text           47M x    470 =     22.1G  12.45%
#   t2i            10M x  9,726 =     97.3G  54.82%  (100 of the caption + 9,625 codes + 1)
#   edit            2M x 19,313 =     38.6G  21.77%  (9,625 + 2, 60 of the instruction, 9,625 + 1)
#   interleaved   0.5M x 38,904 =     19.5G  10.96%  (4 frames of 100 + 9,625 + 1)
#   together                         177.4G          (the paper says 0.2T)

name: pretrain-1024
workspace: workspace/nextflow

components:
  - {name: text, tokens: texts-256, tasks: [text], share: 0.1245}
  - {name: t2i, tokens: photos-1024, tasks: [t2i], share: 0.5482}
  - {name: edit, tokens: edits-1024, tasks: [edit], share: 0.2177}
  - {name: interleaved, tokens: videos-1024, tasks: [interleaved], share: 0.1096}

num_tokens: null           # null: as many as possible if each component is used once
packing: {tokens_per_pack: 20480, token_slack: 1.25}
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1         # for classifier-free guidance
split_at_images: true      # cut documents that exceed a pack
