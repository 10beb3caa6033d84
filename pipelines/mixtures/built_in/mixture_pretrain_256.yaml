# Pre-training at resolution 256: the mixture of the paper's Table 2.
#   nextscale pack mixture_pretrain_256
#
# Each `share` is a fraction of the tokens: the table's number of documents times their mean length.
# The number of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in
# the paper's totals.
#
#   text          662M x    470 =    311.1G   9.74%
#   t2i         1,891M x    961 =  1,817.3G  56.90%  (100 of the caption + 860 codes + 1)
#   i2t           520M x    962 =    500.2G  15.66%  (860 codes + 2 + 100 of the caption)
#   interleaved   147M x  3,844 =    565.1G  17.69%  (4 frames of 100 + 860 + 1)
#   together                       3,193.7G          (the paper says 3.4T)
#
# A tenth of the photographs are captioning documents (6.7), here and in all later stages. Clips are
# 5.3M of the interleaved documents (5.4). The fraction of conversations is our choice.

kind: mixture
name: pretrain-256
workspace: workspace/nextflow
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}     # See train_tokenizer_full.

components:
  - {name: text, recipe: texts.yaml, share: 0.0974}
  - {name: t2i, recipe: photos.yaml, level: 256, share: 0.5690}
  - {name: i2t, recipe: understanding.yaml, level: 256, share: 0.1409}
  - {name: i2t-conversations, recipe: conversations.yaml, level: 256, share: 0.0157}
  - {name: interleaved-clips, recipe: clips.yaml, level: 256, share: 0.0064}
  - {name: interleaved-pages, recipe: web_documents.yaml, level: 256, share: 0.1705}

# Later stages use these datasets. The files of their held-out samples are excluded here, too.
later_recipes: [edits.yaml, subjects.yaml]

num_tokens: null               # Packs as many tokens as possible without repeating a document.
packing:
  tokens_per_pack: 20480
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1             # Drops this fraction of the prompts, for classifier-free guidance.
split_at_images: true          # Whether to split clips and pages that do not fit into one pack.
