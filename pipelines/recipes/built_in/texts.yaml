# Texts without images (paper, 5.5), which keep the abilities of the language model.
# For your own paths and rules, copy this file to the current folder: the mixtures then use the copy.

media: text
dataset: texts
workspace: workspace/nextflow

sources:                       # the paper uses Nemotron-CC HQ, and MegaMath as a second source
  - {name: texts, kind: jsonl, path: workspace/texts}     # or parquet

duplicates: {near_text: {threshold: 0.8}}                 # and equal texts

decide:
  rules:                       # the limits of Gopher (arXiv 2112.11446)
    - {name: words, keep: "num_words BETWEEN 50 AND 100000"}
    - {name: repetition, keep: "repeated_line_fraction < 0.3 AND top_2gram_fraction < 0.2"}
    - {name: copy, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

hold_out: 0.0001

tokenize: {}
