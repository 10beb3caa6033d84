# Instructions and chats without images, for fine-tuning (paper, 3.2.4).
# For your own paths and rules, copy this file to the current folder: the mixtures then use the copy.

media: text
dataset: chats
workspace: workspace/nextflow

sources:                       # columns: messages, or prompt and response
  - {name: chats, kind: jsonl, path: workspace/chats}     # or parquet

duplicates: {near_text: {threshold: 0.8}}                 # and equal texts

decide:
  rules:                       # applied in order; the first that fails is the reason
    - {name: repetition, keep: "repeated_line_fraction < 0.3"}
    - {name: copy, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

hold_out: 0.0001

documents: {loss_on: responses}

tokenize: {}
