# Questions and answers about images (paper, 5.1), in the format of LLaVA or ShareGPT. Only the
# answers have loss.
# To change paths and rules, copy this file to the current folder. The mixtures then use your copy.

media: conversation
dataset: conversations
workspace: workspace/nextflow

sources:
  - {name: conversations, kind: jsonl, path: workspace/conversations}     # Parquet also works.

duplicates: {}                 # Finds conversations with identical texts and images.

decide:
  rules:                       # A sample is rejected by the first rule that it fails.
    - {name: images, keep: "num_images_kept = num_images"}     # The texts need all their images.
    - {name: duplicate, keep: "NOT exact_duplicate"}

hold_out: 0.0001

documents: {level: 256}

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {}
