# Instructions and chats without images, for fine-tuning (paper, 3.2.4).
# To change paths and rules, copy this file to the current folder. The mixtures then use your copy.

media: text
dataset: chats
workspace: workspace/nextflow

sources:                       # Rows need `messages`, or `prompt` and `response`.
  - {name: chats, kind: jsonl, path: workspace/chats}     # Parquet also works.

scores:
  - {name: heuristics, operators: [language, minhash], pool: {unit_rows: 4096, batch_rows: 256}}
  - {name: loops, operators: [loops], pool: {unit_rows: 4096, batch_rows: 256}}

duplicates: {near_text: {threshold: 0.8}}                 # Finds similar and identical texts.

decide:
  rules:                       # A sample is rejected by the first rule that it fails.
    - {name: repetition, keep: "repeated_line_fraction < 0.3 AND loop_fraction < 0.4"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

hold_out: 0.0001

documents: {loss_on: responses}

tokenize: {}
pack: {}
