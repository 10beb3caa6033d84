# Stage "pretrain 256" of the paper's Table 2, at resolution 256. It trains all parameters.
#   nextscale pack mixture_pretrain_256
#   torchrun --nproc-per-node 8 -m nextscale train train_pretrain_256
#   nextscale model export workspace/nextflow/train/pretrain-256/checkpoints/step-… model/pretrain_256
#
# The learning rate and the epochs are from that table. The paper does not specify warm-up, decay,
# clipping or the batch size. Choose `micro_batches` for your number of GPUs.

kind: decoder_training
packs: workspace/nextflow/packs/pretrain-256
validation_packs: workspace/nextflow/packs/pretrain-256-validation
output: workspace/nextflow/train/pretrain-256
initialise_from: model/alignment
trainable: all
steps: 1_000_000_000           # This is only an upper limit. Training ends after one epoch.
epochs: 1
learning_rate: 1e-4
warmup_steps: 500
scale_alpha: 0
micro_batches: 1
zero_stage: 2
checkpoint_every: 1000
