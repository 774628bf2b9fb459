# Publishes the packages and images of a tag such as v1.2.3, after it has installed and started them.
# It uses no cache, so that a release depends only on its commit.
# This workflow passes actionlint, but has never run on GitHub.
name: Release
on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
permissions:
  contents: read
defaults:
  run:
    shell: bash
jobs:
  packages:
    timeout-minutes: 300
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95.0-bookworm
      # The tests create namespaces, and their orphaned processes must be reaped.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The contract and upgrade tests read the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Compare the tag with the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # With an argument, the gate also runs the parts whose files have not changed.
      - run: .ci/run --keep-going
      # Unlike the whole gate, this fails if the advisory database is unreachable.
      - run: .ci/run advisories
      - run: .ci/run package
      - name: Install and test the packages
        run: |
          PATH=$PWD/target/lint/bin:$PATH
          cargo xtask platforms --run x86_64-unknown-linux-musl --packages target/package
          cargo xtask platforms --run aarch64-unknown-linux-musl --packages target/package
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/package
          if-no-files-found: error

  images:
    timeout-minutes: 150
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    env:
      IMAGE: warren:${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build --build-arg PROFILE_GUIDED=true -f docker/Dockerfile -t "$IMAGE" .
      - run: docker build --build-arg PROFILE_GUIDED=true -f docker/Dockerfile --target rabbitmq -t "$IMAGE-rabbitmq" .
      - run: python3 tests/docker/images.py --image "$IMAGE" --drop-in-image "$IMAGE-rabbitmq"
      - run: docker save --output images.tar "$IMAGE" "$IMAGE-rabbitmq"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: images.tar

  publish:
    needs: [packages, images]
    timeout-minutes: 30
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
      - name: Push the images to this repository's registry
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker load --input amd64/images.tar
          docker load --input arm64/images.tar
          for variant in "" -rabbitmq; do
            image=ghcr.io/${GH_REPO,,}:${GITHUB_REF_NAME#v}$variant
            for architecture in amd64 arm64; do
              docker tag "warren:$architecture$variant" "$image-$architecture"
              docker push "$image-$architecture"
            done
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
      - name: Publish the packages
        run: |
          gh release create "$GITHUB_REF_NAME" packages/* --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
