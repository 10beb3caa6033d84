# The demo: images that scikit-image and scikit-learn install, from files to trained steps.
#   make demo        or        nextscale run demo

dataset: demo
workspace: workspace/demo

sources:
  - name: photographs        # The name is part of every sample's id.
    kind: folder             # Captions are in sidecar files: a.jpg and a.json.
    path: workspace/demo-photos

encoder: {model: google/siglip2-base-patch16-224}

scores:
  - name: heuristics         # This group needs no models, and scores every image.
    operators: [perceptual_hash, clarity, borders, colour]
    pool: {unit_rows: 32}
  - name: models             # This group only scores the images that pass the gate.
    gate: least(width, height) >= 200
    operators: [aesthetics, topics, similarity, image_embedding]
    pool: {unit_rows: 32}

duplicates:                  # Finds identical files and look-alikes. The best image is kept.
  gate: least(width, height) >= 256 AND aspect BETWEEN 0.25 AND 4 AND clarity > 0.3

decide:
  rules:                     # A sample is rejected by the first rule that it fails.
    - {name: too_small, keep: "least(width, height) >= 256"}
    - {name: extreme_shape, keep: "aspect BETWEEN 0.25 AND 4"}
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: framed, keep: "border_fraction < 0.1"}
    - {name: plain_white, keep: "if(background_luma > 220, background_fraction, 0) < 0.6"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: aesthetic, keep: "aesthetic > 4.3"}            # The paper uses this value for clips.
    - {name: clearest, top: 0.95, by: clarity}
  balance: {cap: 25, seed: 0}  # Keeps at most 25 images per topic.

captions:
  operator: {engine: given}

documents:
  level: 256
  pool: {unit_rows: 32}

tokenize:
  operator: {rate: 0.6}      # Self-correction affects 60% of the tokens, as in the paper (3.2.1).
  pool: {unit_rows: 16, batch_rows: 16}

pack:
  packing: {tokens_per_pack: 2816, token_slack: 1.1}
  cost_model: trained        # Balances the FLOPs of the model below.
  checkpointing: false

train:
  steps: 20
  epochs: 10
  learning_rate: 2e-3
  warmup_steps: 3
  decay: cosine
  scale_alpha: 0.9           # Gives coarse scales a higher loss weight (equation 2).
  checkpoint_every: 10
  restrict_text_vocabulary: true  # Most of the 152,064 text ids never occur in the captions.
  model:
    hidden_size: 128
    intermediate_size: 352
    num_layers: 2
    num_heads: 4
    num_kv_heads: 2
