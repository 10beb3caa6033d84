# Pre-training at level 256: the mixture of the paper's Table 2.
#   nextscale mix mixture_pretrain_256
#
# Shares are shares of tokens: the table's number of documents times their mean length. The number
# of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in the paper's totals.
#
#   text          662M x    470 =    311.1G   9.74%
#   t2i         1,891M x    961 =  1,817.3G  56.90%  (100 of the caption + 860 codes + 1)
#   i2t           520M x    962 =    500.2G  15.66%  (860 codes + 2 + 100 of the caption)
#   interleaved   147M x  3,844 =    565.1G  17.69%  (4 frames of 100 + 860 + 1)
#   together                       3,193.7G          (the paper says 3.4T)

name: pretrain-256
workspace: workspace/nextflow

components:
  - {name: text, tokens: texts-256, tasks: [text], share: 0.0974}
  - {name: t2i, tokens: photos-256, tasks: [t2i], share: 0.5690}
  - {name: i2t, tokens: understanding-256, tasks: [i2t], share: 0.1566}
  - {name: interleaved, tokens: videos-256, tasks: [interleaved], share: 0.1769}

num_tokens: null           # null: as many as possible if each component is used once
packing: {tokens_per_pack: 20480, token_slack: 1.25}
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1         # for classifier-free guidance
split_at_images: true      # cut documents that exceed a pack
