# Stage "pretrain 1024" of the paper's Table 2, at resolution 1024. It trains all parameters.
#   nextscale pack mixture_pretrain_1024
#   torchrun --nproc-per-node 8 -m nextscale train train_pretrain_1024
#   nextscale model export workspace/nextflow/train/pretrain-1024/checkpoints/step-… model/pretrain_1024
#
# The learning rate and the epochs are from that table. The paper does not specify warm-up, decay,
# clipping or the batch size. Choose `micro_batches` for your number of GPUs.

kind: decoder_training
packs: workspace/nextflow/packs/pretrain-1024
validation_packs: workspace/nextflow/packs/pretrain-1024-validation
output: workspace/nextflow/train/pretrain-1024
initialise_from: model/pretrain_512
trainable: all
steps: 1_000_000_000           # This is only an upper limit. Training ends after one epoch.
epochs: 1
learning_rate: 1e-4
warmup_steps: 500
scale_alpha: 0.9
micro_batches: 1
zero_stage: 2
checkpoint_every: 1000
