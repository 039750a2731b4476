# Publishes the packages, the image and the binaries. See "Releasing" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  # A trial, which builds and tests everything but publishes nothing.
  workflow_dispatch:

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
      - name: Check that set-release has been run for this tag and repository
        if: github.event_name == 'push'
        run: |
          test "$GITHUB_REF_NAME" = "v$(jq -r .version deno.json)"
          test "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" = "$(jq -r .repository deno.json)"

  # Includes the rehearsal.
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
      - run: npx -y deno@2.9.11 task compile
      - name: Test the binary, including TLS and WebSocket
        run: node tests/e2e/deploy/platforms/scenario.mjs "$PWD/dist/$FILE"
      - run: tar czf "distrilock-$(jq -j .version deno.json)-$PLATFORM.tar.gz" LICENSE -C dist "$FILE"
      - uses: actions/upload-artifact@v4
        with:
          name: binary-${{ matrix.platform }}
          path: distrilock-*.tar.gz
      - if: runner.os == 'Linux'
        run: tools/release.sh build image && tools/release.sh check image
      - if: runner.os == 'Linux'
        uses: actions/upload-artifact@v4
        with:
          name: release-image-${{ matrix.platform }}
          path: dist/release

  # A separate job, so that the build tools run without the registries' credentials.
  packages:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: denoland/setup-deno@v2
        with:
          deno-version: 2.9.11
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      # Builds both Python distributions. The server's needs Python 3.10 or later.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: tools/release.sh build && tools/release.sh check
      - uses: actions/upload-artifact@v4
        with:
          name: release-packages
          path: dist/release

  # Every step can be repeated, so rerun this job if it fails halfway.
  publish:
    needs: [test, binary, packages]
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    environment: release
    permissions:
      contents: write # the Go modules' tags, and the release
      id-token: write # trusted publishing to npm and PyPI
      packages: write # the image and the chart
    steps:
      - uses: actions/checkout@v5
      # Trusted publishing requires npm 11.5.
      - uses: actions/setup-node@v5
        with:
          node-version: 24
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 17
          server-id: central
          server-username: CENTRAL_USERNAME
          server-password: CENTRAL_PASSWORD
      - uses: actions/download-artifact@v5
        with:
          pattern: release-*
          merge-multiple: true
          path: dist/release
      - uses: actions/download-artifact@v5
        with:
          pattern: binary-*
          merge-multiple: true
          path: dist/binaries
      - name: Log in to ghcr.io
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
        env:
          GH_TOKEN: ${{ github.token }}
      # Central comes first, because it can still reject the release. The chart refers to the image.
      - run: tools/release.sh publish java npm python go image helm
        env:
          CENTRAL_USERNAME: ${{ secrets.CENTRAL_USERNAME }}
          CENTRAL_PASSWORD: ${{ secrets.CENTRAL_PASSWORD }}
          MAVEN_GPG_KEY: ${{ secrets.MAVEN_GPG_KEY }}
          MAVEN_GPG_PASSPHRASE: ${{ secrets.MAVEN_GPG_PASSPHRASE }}
      - name: Create the GitHub release
        working-directory: dist/binaries
        run: |
          sha256sum distrilock-* >SHA256SUMS
          gh release view "$GITHUB_REF_NAME" || gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
          gh release upload "$GITHUB_REF_NAME" --clobber distrilock-* SHA256SUMS
          gh release edit "$GITHUB_REF_NAME" --draft=false
        env:
          GH_TOKEN: ${{ github.token }}
