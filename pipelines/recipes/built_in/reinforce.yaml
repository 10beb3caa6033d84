# Reinforcement learning after fine-tuning (paper, section 3.2.5).
#   nextscale model serve-rewards rewards
#   torchrun --nproc-per-node 8 -m nextscale train reinforce
#
# The paper specifies the 8 trained scales and the loss. It does not specify learning rate, clipping,
# weight of the KL divergence and number of images: the values here are starting points.

kind: reinforce
model: model/sft                            # of `nextscale model export`; also the reference of the KL divergence
output: workspace/nextflow/train/reinforce  # logs, checkpoints and the exported model
prompts:                                    # they take turns; also text files with a prompt per line
  - workspace/nextflow/documents/photos
  - workspace/nextflow/documents/edits      # with their input images
tokenizer: {use: nextscale, weights: model/tokenizer.safetensors}
level: 1024
rewards:
  - base_url: http://localhost:8100
    applies_to: without_inputs
    weights: {aesthetic: 1.0, text_accuracy: 2.0}   # watch each reward: one may rise at the cost of others
  - base_url: http://localhost:8100
    applies_to: with_inputs
    weights: {edit_direction: 2.0, input_similarity: 1.0}   # follow the instruction, and keep the rest
  # - {function: "my_lab.rewards:sharpness", weights: {sharpness: 0.1}}

steps: 1000
micro_batches: 4               # prompts per GPU and step
group_size: 16                 # images per prompt, which are compared with each other
trained_scales: 8              # the first scales determine the layout; `model` samples the later ones
updates: 2                     # optimizer steps for the same images
learning_rate: 1e-6
kl_weight: 0.04                # raise it if the divergence in the log keeps growing
scale_alpha: 0.9
zero_stage: 2
checkpoint_every: 50
