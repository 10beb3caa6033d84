# The tokenizer at the size of the paper, for GPUs; one process per GPU:
#   nextscale curate photos.yaml
#   torchrun --nproc-per-node 8 -m nextscale train train_tokenizer_full
# `oversample` needs this line at the end of `scores` in photos.yaml, your copy of `photos`:
#   - {name: ocr, gate: rules, operators: [{use: text_in_image, recognize: false}]}
# On several nodes, set --nnodes and --rdzv-endpoint, and use an output folder that all nodes share.
# The paper specifies the architecture, the stages and the scale dropout. Other sizes, steps,
# learning rates and loss weights follow TokenFlow and VQGAN.

kind: tokenizer_training
# Train on tables from `nextscale curate`, or use `images: [folder]` instead.
documents: [workspace/nextflow/documents/photos]
output: model/tokenizer.safetensors # The paper's mixtures read this file.
teacher: google/siglip2-so400m-patch16-naflex # A Hub id or folder. It also initializes the encoder.
held_out_share: 0.001
max_evaluation_images: 500 # The Fréchet distance needs more images than features (2,048).
oversample: # Favours faces (found by their topic) and text, as in the paper (section 3.1).
  - { table: workspace/nextflow/scores/photos/models, where: topic = 'human', factor: 2 }
  - { table: workspace/nextflow/scores/photos/ocr, where: text_fraction > 0.05, factor: 2 }
read_ahead: 8 # Number of threads per process that decode images.
cache_mib: 3072 # Each process caches a row group (30 MB) for each of its 64 images in a step.
log_every: 100
save_every: 1000
sample_every: 5000
evaluate_every: 25000
# frechet: inception.pt2 # lab/tokenizer_training/frechet.py explains how to create it.

tokenizer:
  semantic_encoder: siglip2
  siglip2: {} # The default sizes match so400m.
  num_codes: 32768
  semantic_dim: 32
  pixel_dim: 8
  pixel_weight: 1.0
  encoder_channels: [256, 512, 512] # The channels at 1/4, 1/8 and 1/16 of the image's resolution.
  encoder_blocks: [2, 2, 4]
  decoder_channels: [512, 512, 256]
  decoder_blocks: [4, 2, 2] # The last training stage doubles them.
  teacher_dim: 1152
  semantic_decoder_layers: 3

learning: # With 8 GPUs, a step has 512 images at resolution 256, 128 at 512 and 32 at 1024.
  branch_steps: 50000
  joint_steps: 200000
  decoder_steps: 100000
  batch_size: 32 # Number of images per process and forward pass.
  gradient_accumulation: 2
  level_512_share: 0.3
  level_1024_share: 0.1
  learning_rate: 0.0002
  semantic_learning_rate_scale: 0.1 # SigLIP 2 is pretrained, so it gets a lower learning rate.
  warmup_steps: 2000
  perceptual: { network: vgg16, weight: 1.0 } # The LPIPS loss. torchvision downloads VGG-16.
  adversarial: { weight: 0.5, start_step: 20000, learning_rate: 0.0001 }
  scale_dropout: 0.5 # Probability of dropping each scale, except the first.
  scale_dropout_share: 0.1 # Fraction of the steps that use scale dropout.
  fit_batches: [40, 40, 40] # Number of batches per process, at resolutions 256, 512 and 1024.
  restart_every: 1000
  gradient_checkpointing: true # Resolution 1024 has 4,096 patches.
  num_threads: 4
