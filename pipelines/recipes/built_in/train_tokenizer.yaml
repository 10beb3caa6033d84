# The recipe of the bundled tokenizer (tokenize_offline/weights/README.md lists its images):
#   nextscale train pipelines/recipes/built_in/train_tokenizer.yaml images=[my/photos]
# The same command resumes an interrupted training. Each field is documented in
# tokenize_offline/training/recipe.py.

kind: tokenizer_training
images: [photos] # folders or files
output: workspace/tokenizer.safetensors # log and samples are in tokenizer.training/ next to it
teacher: operators/weights/efficientnet_lite0_fp16.safetensors
exclude: ["*text*"] # scanned pages
held_out_share: 0.1 # for evaluation; selected by a hash of the file name
sample_every: 500 # steps between sample images

tokenizer:
  num_codes: 4096
  semantic_dim: 8
  pixel_dim: 16
  pixel_weight: 2.0 # because the pixel branch has twice the channels

learning: # 10,500 steps of 4 images
  branch_steps: 1500
  joint_steps: 5500
  decoder_steps: 3500 # the decoders alone, with twice the blocks in the pixel decoder
  batch_size: 4
  learning_rate: 0.001
  seed: 0
