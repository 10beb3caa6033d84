# The demo: the paper's pipeline on real photographs, from files to trained steps.
#   nextscale run demo
# `make demo` instead mixes its documents with clips and texts: see demo_mixture.yaml.

dataset: demo
workspace: workspace/demo

sources:
  - name: photographs        # The name is part of every sample's id.
    kind: folder             # Captions are in sidecar files: a.jpg and a.json.
    path: workspace/demo-photos

encoder: {model: google/siglip2-base-patch16-224}

scores:
  - name: heuristics         # This group needs no models, and scores every image.
    operators: [perceptual_hash, detail, clarity]
  - name: models             # These operators share one pass of the encoder.
    gate: rules              # Skips the images that the rules up to `blurred` reject.
    operators: [aesthetics, topics, similarity, image_embedding]

duplicates: {cropped: {}}    # Also finds exact and perceptual duplicates. The best image is kept.

decide:
  rules:                     # A sample is rejected by the first rule that it fails.
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: blurred, keep: "clarity > 0.5"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: crop, keep: "NOT cropped_duplicate"}
    - {name: aesthetic, keep: "aesthetic > 4.5"}
  balance: {}                # Caps the large topics, by as much as the source is skewed.

captions:                    # The model only rewrites the captions that do not fit their image.
  keep_given_if: caption_similarity > 0.1
  operator:
    engine: transformers
    model: HuggingFaceTB/SmolVLM-256M-Instruct
    prompt: caption.txt
    max_tokens: 80

documents: {level: 256}
tokenizer: {use: latent}     # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {operator: {rate: 0.6}}  # Self-correction adds noise to this fraction of the codes (3.2.1).

pack:
  packing: {tokens_per_pack: 1850, token_slack: 1.1}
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
