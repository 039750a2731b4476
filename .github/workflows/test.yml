name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      full:
        description: Run every test
        type: boolean
  workflow_call:
    inputs:
      full:
        type: boolean

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # .ci/run installs its dependencies as root on Debian 12. The tests create namespaces and an NFS guest.
    container:
      image: node:20-bookworm
      options: --init --privileged --tmpfs /dev/shm:exec
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: .ci/run ${{ inputs.full && '--full' || '' }}

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - run: npx -y deno@2.9.11 task pack
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist/distrilock-*

  smoke:
    needs: packages
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: actions/download-artifact@v5
        with:
          name: packages
          path: dist
      - run: npm install --global --ignore-scripts ./dist/*.tgz
      - run: node tests/e2e/deploy/platforms/scenario.mjs node "$(npm root --global)/distrilock/node/distrilock.cjs"
      - name: Install from the clone
        run: |
          npm uninstall --global distrilock
          npx -y deno@2.9.11 task install
          distrilock serve --help
