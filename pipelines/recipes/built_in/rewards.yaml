# The rewards of reinforce.yaml. Every number that an operator writes is a reward.
#   nextscale model serve-rewards rewards

kind: rewards
operators:
  - aesthetics
  - text_in_image
  - text_rendering             # whether the image contains the quoted words of its prompt
  - {use: edit_similarity, encoder: {model: google/siglip2-base-patch16-224}}
