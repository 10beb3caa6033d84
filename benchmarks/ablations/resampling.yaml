# Topic resampling (section 5.2). `compare` adds a random subset of the same size as a third arm.

kind: comparison
recipe: garments.yaml
changes:
  decide.rules:                    # Five classes keep 6,000 images each, and the others about 60.
    - name: unequal
      keep: >-
        caption IN ('a t-shirt', 'trousers', 'a pullover', 'a dress', 'a coat')
        OR right(key, 2) = '00'
variants:
  baseline: {}
  resampled: {decide.balance: {by: caption, share: 0.294}}  # The default keeps almost all.
tokens: 200_000
seeds: 5
measure: right_rare_class
minimise: [frechet]
