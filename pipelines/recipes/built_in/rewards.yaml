# The rewards of reinforce.yaml. Every number that an operator writes is a reward.
#   nextscale model serve-rewards rewards

kind: rewards
operators:
  - aesthetics
  - text_in_image
  - text_rendering             # Rates whether the image shows the words that its prompt quotes.
  - {use: edit_similarity, encoder: {model: google/siglip2-base-patch16-224}}
