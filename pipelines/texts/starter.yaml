media: text
dataset: texts
workspace: workspace/texts         # All tables go here. s3://bucket/folder also works.
sources:
  - name: mine                     # The name is part of every sample's id. Do not change it later.
    kind: jsonl                    # Choose folder, webdataset, parquet, jsonl, csv or list.
    path: my/texts                 # Rows need `text`, or `messages`, or `prompt` and `response`.

scores:
  - name: heuristics
    operators: [language, minhash, loops]
    pool: {unit_rows: 4096, batch_rows: 256}
duplicates: {near_text: {threshold: 0.8}}                      # Finds similar and identical texts.

decide:
  rules:                           # A sample is rejected by the first rule that it fails.
    - {name: english, keep: "language = 'en' AND language_score > 0.5"}
    - {name: words, keep: "num_words BETWEEN 50 AND 100000"}   # For Chinese, count `num_chars`.
    - name: repetition
      keep: repeated_line_fraction < 0.3 AND top_2gram_fraction < 0.2 AND loop_fraction < 0.4
    - {name: duplicate, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

documents: {loss_on: all}          # With `responses`, the questions get no loss.
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}}
