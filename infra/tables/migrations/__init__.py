"""The only package that knows earlier formats of a workspace (see CONTRIBUTING.md).

7   Answers are in ``responses/``, and generated images are only known through their table.
8   One store has both.
9   The tables `upgrade.FORMER_TABLES` are gone, and a record's ``row_filter`` has fields.
10  No score is left that a user's network may have computed with dropout.
11  Tokens and features have the keys of their images, and no hash alone forgets an image.
"""
