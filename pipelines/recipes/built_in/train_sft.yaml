# Stage "sft" of the paper's Table 2, at resolution 1024: fine-tuning.
#   nextscale pack mixture_sft
#   torchrun --nproc-per-node 8 -m nextscale train train_sft
#   nextscale model export workspace/nextflow/train/sft/checkpoints/step-… model/sft
#
# The learning rate and the epochs are from that table. The paper does not specify warm-up, decay,
# clipping or the batch size. Choose `micro_batches` for your number of GPUs.

kind: decoder_training
packs: workspace/nextflow/packs/sft
validation_packs: workspace/nextflow/packs/sft-validation
output: workspace/nextflow/train/sft
initialise_from: model/ct
trainable: all
steps: 1_000_000_000           # This is only an upper limit. Training ends after one epoch.
epochs: 1
learning_rate: 1e-5
warmup_steps: 500
scale_alpha: 0.9
micro_batches: 1
zero_stage: 2
checkpoint_every: 1000
