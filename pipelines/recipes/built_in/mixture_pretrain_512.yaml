# Pre-training at level 512: the mixture of the paper's Table 2.
#   nextscale mix mixture_pretrain_512
#
# Shares are shares of tokens: the table's number of documents times their mean length. The number
# of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in the paper's totals.
#
#   text          700M x    470 =    329.0G  18.36%
#   t2i           345M x  3,620 =  1,248.9G  69.68%  (100 of the caption + 3,519 codes + 1)
#   edit           20M x  7,101 =    142.0G   7.92%  (3,519 + 2, 60 of the instruction, 3,519 + 1)
#   interleaved     5M x 14,480 =     72.4G   4.04%  (4 frames of 100 + 3,519 + 1)
#   together                       1,792.3G          (the paper says 1.8T)

name: pretrain-512
workspace: workspace/nextflow

components:
  - {name: text, tokens: texts-256, tasks: [text], share: 0.1836}
  - {name: t2i, tokens: photos-512, tasks: [t2i], share: 0.6968}
  - {name: edit, tokens: edits-512, tasks: [edit], share: 0.0792}
  - {name: interleaved, tokens: videos-512, tasks: [interleaved], share: 0.0404}

num_tokens: null           # null: as many as possible if each component is used once
packing: {tokens_per_pack: 20480, token_slack: 1.25}
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1         # for classifier-free guidance
split_at_images: true      # cut documents that exceed a pack
