# A tag such as v0.5.0 publishes the wheel as a release, and the image in GitHub's registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  wheel:
    needs: test
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip wheel --no-deps --wheel-dir dist .
      - name: Check that the tag is the version of the package
        run: test -f "dist/nextscale-${GITHUB_REF_NAME#v}-py3-none-any.whl"
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl --notes-file CHANGELOG.md
        env:
          GH_TOKEN: ${{ github.token }}

  image:
    needs: wheel
    strategy:
      fail-fast: false
      matrix:
        variant: ["", vllm]
    runs-on: ubuntu-latest
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
      - name: Build, try and push the image
        env:
          TOKEN: ${{ github.token }}
          VARIANT: ${{ matrix.variant }}
        run: |
          registry="ghcr.io"
          image="$registry/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}${VARIANT:+-$VARIANT}"
          docker build --file infra/deploy/Dockerfile --build-arg VARIANT --tag "$image" .
          docker run --rm "$image" --version
          docker login "$registry" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker push "$image"
