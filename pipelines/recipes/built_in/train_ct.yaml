# Stage "ct" of the paper's Table 2, at resolution 1024: continued training on the best images.
#   nextscale pack mixture_ct
#   torchrun --nproc-per-node 8 -m nextscale train train_ct
#   nextscale model export workspace/nextflow/train/ct/checkpoints/step-… model/ct
#
# The learning rate and the epochs are from that table. The paper does not specify warm-up, decay,
# clipping or the batch size. Choose `micro_batches` for your number of GPUs.

kind: decoder_training
packs: workspace/nextflow/packs/ct
validation_packs: workspace/nextflow/packs/ct-validation
output: workspace/nextflow/train/ct
initialise_from: model/pretrain_1024
trainable: all
steps: 1_000_000_000           # This is only an upper limit. Training ends after one epoch.
epochs: 1
learning_rate: 5e-5
warmup_steps: 500
scale_alpha: 0.9
micro_batches: 1
zero_stage: 2
checkpoint_every: 1000
