# A tiny model for the demo's mixture.
#   make demo        or, after `nextscale pack demo_mixture`:        nextscale train demo_train

kind: decoder_training
packs: workspace/demo/packs/demo-mixture
output: workspace/demo/train/demo-mixture

steps: 12
epochs: 10
learning_rate: 2e-3
warmup_steps: 3
decay: cosine
scale_alpha: 0.9             # Gives coarse scales a higher loss weight (equation 2).
restrict_text_vocabulary: true  # Most of the 152,064 text ids never occur in the packs.
model: {hidden_size: 128, intermediate_size: 352, num_layers: 2, num_heads: 4, num_kv_heads: 2}
