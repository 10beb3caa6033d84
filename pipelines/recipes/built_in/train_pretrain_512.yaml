# Stage "pretrain 512" of the paper's Table 2, at resolution 512. It trains all parameters. From
# this resolution on, coarse scales get a higher loss weight (equation 2).
#   nextscale pack mixture_pretrain_512
#   torchrun --nproc-per-node 8 -m nextscale train train_pretrain_512
#   nextscale model export workspace/nextflow/train/pretrain-512/checkpoints/step-… model/pretrain_512
#
# The learning rate and the epochs are from that table. The paper does not specify warm-up, decay,
# clipping or the batch size. Choose `micro_batches` for your number of GPUs.

kind: decoder_training
packs: workspace/nextflow/packs/pretrain-512
validation_packs: workspace/nextflow/packs/pretrain-512-validation
output: workspace/nextflow/train/pretrain-512
initialise_from: model/pretrain_256
trainable: all
steps: 1_000_000_000           # This is only an upper limit. Training ends after one epoch.
epochs: 1
learning_rate: 1e-4
warmup_steps: 500
scale_alpha: 0.9
micro_batches: 1
zero_stage: 2
checkpoint_every: 1000
