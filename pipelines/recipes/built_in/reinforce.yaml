# Reinforcement learning after fine-tuning (paper, section 3.2.5).
#   nextscale model serve-rewards rewards
#   torchrun --nproc-per-node 8 -m nextscale train reinforce
#
# The paper specifies the 8 trained scales and the loss. It does not specify learning rate, clipping,
# weight of the KL divergence and number of images: the values here are starting points.

kind: reinforce
# The model to train, from `nextscale model export`. It is also the KL divergence's reference.
model: model/sft
output: workspace/nextflow/train/reinforce  # Receives logs, checkpoints and the exported model.
# The prompt sources take turns. Text files with one prompt per line also work.
prompts:
  - workspace/nextflow/documents/photos
  - workspace/nextflow/documents/edits      # These prompts include their input images.
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}
level: 1024
rewards:
  - base_url: http://localhost:8100
    applies_to: without_inputs
    # Watch each reward, because one may rise at the cost of the others.
    weights: {aesthetic: 1.0, text_accuracy: 2.0}
  - base_url: http://localhost:8100
    applies_to: with_inputs
    # An edit should follow its instruction, and keep the rest of the image.
    weights: {edit_direction: 2.0, input_similarity: 1.0}
  # - {function: "my_lab.rewards:sharpness", weights: {sharpness: 0.1}}

steps: 1000
micro_batches: 4               # Number of prompts per GPU and step.
group_size: 16                 # Number of images per prompt, which are compared with each other.
trained_scales: 8              # The first scales determine the layout. `model` samples the rest.
updates: 2                     # Number of optimizer steps on the same images.
learning_rate: 1e-6
kl_weight: 0.04                # Raise it if the divergence in the log keeps growing.
scale_alpha: 0.9
zero_stage: 2
checkpoint_every: 50
