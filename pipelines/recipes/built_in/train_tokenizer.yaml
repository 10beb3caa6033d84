# The recipe of the bundled tokenizer (tokenize_offline/weights/README.md lists its images):
#   nextscale train pipelines/recipes/built_in/train_tokenizer.yaml images=[my/photos]
# The same command resumes an interrupted training. Each field is documented in
# lab/tokenizer_training/recipe.py.

kind: tokenizer_training
images: [photos] # The folders or files to train on.
output: workspace/tokenizer.safetensors # The log and samples go to tokenizer.training/ next to it.
teacher: operators/weights/efficientnet_lite0_fp16.safetensors
exclude: ["*text*"] # Skips scanned pages.
held_out_share: 0.1 # Fraction of the images for evaluation, chosen by a hash of the file name.
sample_every: 500 # Number of steps between sample images.

tokenizer:
  num_codes: 4096
  semantic_dim: 8
  pixel_dim: 16
  pixel_weight: 2.0 # The pixel branch has twice the channels, so it gets twice the weight.

learning: # Trains for 10,500 steps of 4 images.
  branch_steps: 1500
  joint_steps: 5500
  decoder_steps: 3500 # Trains only the decoders, with twice the blocks in the pixel decoder.
  batch_size: 4
  learning_rate: 0.001
  seed: 0
