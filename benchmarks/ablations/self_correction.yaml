# Self-correction (section 3.2.1) with the codes of the default tokenizer.

kind: comparison
recipe: garments.yaml
changes:                           # No earlier experiment has used these seeds.
  train.seed: 1000
  pack.packing.seed: 1000
variants:
  baseline: {tokenize.operator.rate: 0}
  default_noise: {}
tokens: 200_000
seeds: 12
measure: right_class
minimise: [frechet]
