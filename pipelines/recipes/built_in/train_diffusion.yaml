# A diffusion decoder, which adds detail to images of any visual tokenizer:
#   nextscale run photos.yaml --until tokenize
#   nextscale train pipelines/recipes/built_in/train_diffusion.yaml tokenized_dataset=photos.yaml
# The same command resumes an interrupted training. Each field is documented in
# lab/diffusion/training.py.

kind: diffusion_training
tokenized_dataset: demo # The recipe that provides the images and the tokenizer.
output: workspace/decoder # Receives the decoder, its log and its checkpoints.
steps: 50_000 # Number of steps at the size of the tokenized images.
double_steps: 10_000 # Number of further steps at twice the size, on large enough source images.
batch_size: 32 # Number of images per GPU.
learning_rate: 0.0002
sample_every: 2_000 # Number of steps between sample images in TensorBoard.

decoder: # This small network is trained in full.
  channels: [128, 256, 384]
  num_layers: 3
  # With LoRA instead, on a pretrained network (folder or hub id), which also reads the captions:
  # pretrained: stabilityai/stable-diffusion-3.5-medium
  # lora_rank: 64
