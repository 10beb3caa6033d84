# Questions and answers about images (paper, 5.1), in the format of LLaVA or ShareGPT. Only the
# answers have loss.
# For your own paths and rules, copy this file to the current folder: the mixtures then use the copy.

media: conversation
dataset: conversations
workspace: workspace/nextflow

sources:
  - {name: conversations, kind: jsonl, path: workspace/conversations}     # or parquet

duplicates: {}                 # equal texts about equal images

decide:
  rules:                       # applied in order; the first that fails is the reason
    - {name: images, keep: "num_images_kept = num_images"}     # the texts need all of them
    - {name: copy, keep: "NOT exact_duplicate"}

hold_out: 0.0001

documents: {level: 256}

tokenizer: {use: latent}           # codes of a published autoencoder (0.3 GB, downloaded once)
tokenize:
  operator: {level: 256}
