# Attaches the binaries, image and packages to a draft release. See "Releasing" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag matches deno.json
        run: test "$GITHUB_REF_NAME" = "v$(jq -r .version deno.json)"

  # Also builds the npm and Python packages.
  test:
    needs: version
    uses: ./.github/workflows/test.yml
    with:
      full: true

  # Each binary is built on its own platform, so that it can be tested there.
  binary:
    needs: version
    strategy:
      matrix:
        include:
          - { os: ubuntu-24.04, platform: linux-x64, file: distrilock }
          - { os: ubuntu-24.04-arm, platform: linux-arm64, file: distrilock }
          - { os: macos-15-intel, platform: macos-x64, file: distrilock }
          - { os: macos-latest, platform: macos-arm64, file: distrilock }
          - { os: windows-latest, platform: windows-x64, file: distrilock.exe }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    env:
      FILE: ${{ matrix.file }}
      PLATFORM: ${{ matrix.platform }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - run: npx -y deno@2.9.6 task compile
      - run: node tests/e2e/deploy/platforms/scenario.mjs "$PWD/dist/$FILE"
      - run: tar czf "distrilock-${GITHUB_REF_NAME#v}-$PLATFORM.tar.gz" LICENSE -C dist "$FILE"
      - name: Build the image
        if: runner.os == 'Linux'
        run: |
          version=${GITHUB_REF_NAME#v}
          docker build -f deploy/docker/Dockerfile -t "distrilock:$version" .
          docker run --rm "distrilock:$version" --version
          docker save "distrilock:$version" | gzip >"distrilock-$version-image-$PLATFORM.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.platform }}
          path: distrilock-*.tar.gz

  draft:
    needs: [test, binary]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - run: sha256sum distrilock-* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes distrilock-* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
