# Pre-training at resolution 512: the mixture of the paper's Table 2.
#   nextscale pack mixture_pretrain_512
#
# Each `share` is a fraction of the tokens: the table's number of documents times their mean length.
# The number of codes is the mean over the 41 schedules of Table 14. A text has 470 tokens, as in
# the paper's totals.
#
#   text          700M x    470 =    329.0G  18.36%
#   t2i           345M x  3,620 =  1,248.9G  69.68%  (100 of the caption + 3,519 codes + 1)
#   edit           20M x  7,101 =    142.0G   7.92%  (3,519 + 2, 60 of the instruction, 3,519 + 1)
#   interleaved     5M x 14,480 =     72.4G   4.04%  (4 frames of 100 + 3,519 + 1)
#   together                       1,792.3G          (the paper says 1.8T)
#
# The paper does not state how edits and interleaved documents are divided: this is our choice.

kind: mixture
name: pretrain-512
workspace: workspace/nextflow
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}     # See train_tokenizer_full.

components:
  - {name: text, recipe: texts.yaml, share: 0.1836}
  - {name: t2i, recipe: photos.yaml, level: 512, share: 0.6968}
  - {name: edit, recipe: edits.yaml, level: 512, share: 0.0634}
  - {name: edit-subjects, recipe: subjects.yaml, level: 512, share: 0.0158}
  - {name: interleaved-clips, recipe: clips.yaml, level: 512, share: 0.0202}
  - {name: interleaved-pages, recipe: web_documents.yaml, level: 512, share: 0.0202}

num_tokens: null               # Packs as many tokens as possible without repeating a document.
packing:
  tokens_per_pack: 20480
cost_model: qwen2.5-7b
checkpointing: true
drop_captions: 0.1             # Drops this fraction of the prompts, for classifier-free guidance.
split_at_images: true          # Whether to split clips and pages that do not fit into one pack.
