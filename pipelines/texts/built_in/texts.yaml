# Texts without images (paper, 5.5), which keep the abilities of the language model.
# To change paths and rules, copy this file to the current folder. The mixtures then use your copy.

media: text
dataset: texts
workspace: workspace/nextflow

sources:
  - {name: texts, kind: jsonl, path: workspace/texts}     # The paper uses Nemotron-CC HQ.
  - name: megamath             # LLM360/MegaMath. Its folder for code only lists where files are.
    kind: parquet
    path: workspace/MegaMath
    exclude: [megamath-code]

scores:
  - {name: heuristics, operators: [language, minhash], pool: {unit_rows: 4096, batch_rows: 256}}
  - {name: loops, operators: [loops], pool: {unit_rows: 4096, batch_rows: 256}}

duplicates: {near_text: {threshold: 0.8}}                 # Finds similar and identical texts.

decide:
  rules:                       # The thresholds are from Gopher (arXiv 2112.11446).
    - {name: words, keep: "num_words BETWEEN 50 AND 100000 OR source = 'megamath'"}
    - name: repetition         # MegaMath is already filtered, and formulas repeat their symbols.
      keep: >-
        repeated_line_fraction < 0.3 AND top_2gram_fraction < 0.2 AND loop_fraction < 0.4
        OR source = 'megamath'
    - {name: duplicate, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

hold_out: 0.0001

tokenize: {}
pack: {}
