# Stage "alignment" of the paper's Table 2, at resolution 256. It trains only the connector and the
# new embedding rows (paper, 3.2.2).
#   nextscale pack mixture_alignment
#   torchrun --nproc-per-node 8 -m nextscale train train_alignment
#   nextscale model export workspace/nextflow/train/alignment/checkpoints/step-… model/alignment
#
# The learning rate and the epochs are from that table. The paper does not specify warm-up, decay,
# clipping or the batch size. Choose `micro_batches` for your number of GPUs.

kind: decoder_training
packs: workspace/nextflow/packs/alignment
validation_packs: workspace/nextflow/packs/alignment-validation
output: workspace/nextflow/train/alignment
initialise_from: Qwen/Qwen2.5-VL-7B-Instruct
trainable: new
steps: 1_000_000_000           # This is only an upper limit. Training ends after one epoch.
epochs: 1
learning_rate: 1e-3
warmup_steps: 500
scale_alpha: 0
micro_batches: 1
zero_stage: 2
checkpoint_every: 1000
