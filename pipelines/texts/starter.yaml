# Texts, instructions or chats -> scores -> decisions -> documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale stats RECIPE, and adjust the rules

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
    # For languages without spaces, such as Chinese, count `num_chars` instead of words.
    - {name: words, keep: "num_words BETWEEN 50 AND 100000"}   # This and the next follow Gopher.
    - name: repetition
      keep: repeated_line_fraction < 0.3 AND top_2gram_fraction < 0.2 AND loop_fraction < 0.4
    - {name: duplicate, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

documents: {loss_on: all}          # With `responses`, the questions get no loss.
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}}

# To train a tiny model on the packs, uncomment this section and run: nextscale train RECIPE
# train:
#   steps: 800
#   epochs: 100                    # The run ends at `steps` or `epochs`, whichever comes first.
#   optimizer: muon                # For a large model, use `adamw` and a lower learning rate.
#   learning_rate: 8e-3
#   warmup_steps: 30
#   decay: cosine
#   zero_stage: 0
#   restrict_text_vocabulary: true # The model only has the text tokens that occur in the packs.
#   model: {hidden_size: 64, intermediate_size: 128, num_layers: 2, num_heads: 2, num_kv_heads: 2,
#           qk_norm: true, init_std: 0.06}
