# Builds, tests and publishes a release from a tag. docs/reference/releases.md lists the variables and the secret.
# It restores no cache and uses no third-party action, because either could change what is published.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_IMAGE: ${{ vars.REGISTRY_IMAGE }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER }}

jobs:
  prepare:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - name: Check the settings and versions, and extract the release notes
        run: |
          : "${REGISTRY:?}" "${REGISTRY_IMAGE:?}" "${REGISTRY_USER:?}"
          version=${GITHUB_REF_NAME#v}
          require() { grep -qx "$1" "$2" || { echo "::error::$2 has no line that matches: $1"; exit 1; }; }
          require "version = \"$version\"" Cargo.toml
          require "appVersion: \"$version\"" packaging/helm/aikv/Chart.yaml
          require "## $version ([0-9-]\{10\})" CHANGELOG.md
          awk -v version="$version" '/^## / { selected = $2 == version; next } selected' CHANGELOG.md |
            sed -e 's|](#|](CHANGELOG.md#|g' \
              -e "s,](\(docs/\|CHANGELOG.md\),]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1,g" >notes.md
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked check

  test:
    needs: prepare
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchain
      - run: .ci/run

  build:
    needs: prepare
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    env:
      IMAGE: aikv:${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: make deb dist test-packages
      - name: Check that jemalloc supports 64 KiB pages
        if: matrix.arch == 'arm64'
        run: _RJEM_MALLOC_CONF=stats_print:true target/portable/dist/aikv --version 2>&1 | grep 'Page size. 65536'
      - run: make image test-containers BINARY=target/portable/dist/aikv
      - run: docker save -o target/image-${{ matrix.arch }}.tar "$IMAGE"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: |
            target/dist
            target/image-${{ matrix.arch }}.tar

  publish:
    needs: [dependencies, test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum -c ./*.sha256
        working-directory: dist
      - uses: actions/attest-build-provenance@v2
        with:
          subject-path: dist/*
      - name: Push the tested images
        id: push
        env:
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          image=$REGISTRY/$REGISTRY_IMAGE version=${GITHUB_REF_NAME#v}
          docker login "$REGISTRY" -u "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_TOKEN"
          for arch in amd64 arm64; do
            docker load -i "image-$arch.tar"
            docker tag "aikv:$arch" "$image:$version-$arch"
            docker push "$image:$version-$arch"
          done
          tags=(-t "$image:$version")
          [[ $version == *-* ]] || tags+=(-t "$image:latest")
          docker buildx imagetools create "${tags[@]}" "$image:$version"-{amd64,arm64}
          digest=$(docker buildx imagetools inspect "$image:$version" --format '{{json .Manifest}}' | jq -er .digest)
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v2
        with:
          subject-name: ${{ env.REGISTRY }}/${{ env.REGISTRY_IMAGE }}
          subject-digest: ${{ steps.push.outputs.digest }}
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "AiKv ${GITHUB_REF_NAME#v}"
          --notes-file notes.md --prerelease=${{ contains(github.ref_name, '-') }}
