# Texts, instructions or chats -> scores -> decisions -> documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale stats RECIPE, and adjust the rules

media: text
dataset: DATASET
workspace: workspace/DATASET       # or s3://bucket/folder

sources:
  - name: mine                     # part of every sample's id: do not change it later
    kind: KIND                     # jsonl or parquet
    path: PATH                     # columns: text, or messages, or prompt and response

duplicates: {near_text: {threshold: 0.8}}                      # and equal texts

decide:
  rules:                           # applied in order
    - {name: english, keep: "language = 'en' AND language_score > 0.5"}
    - {name: words, keep: "num_words BETWEEN 50 AND 100000"}   # limits of Gopher, as the next
    - {name: repetition, keep: "repeated_line_fraction < 0.3 AND top_2gram_fraction < 0.2"}
    - {name: copy, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

documents: {loss_on: all}          # responses: no loss on questions
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}}
