name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      real-vm:
        description: Also test Ubuntu's cloud image in a real VM
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        include:
          - os: ubuntu-24.04
            python: "3.15"
            tests: scripts/test --all
          - os: ubuntu-24.04
            python: "3.11" # the schedule's Python on Proxmox VE 8
            tests: scripts/test --all
          - os: macos-latest
            python: "3.15"
            tests: scripts/test
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: scripts/demo
      - run: ${{ matrix.tests }}

  real-vm:
    if: inputs.real-vm
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
      - run: sudo apt-get update
      - run: sudo apt-get install -y qemu-system-x86 qemu-utils genisoimage dnsmasq-base iproute2 fdisk
      - run: scripts/setup --no-link
      - run: curl -fLO https://cloud-images.ubuntu.com/noble/current/noble-server-cloudimg-amd64.img
      - run: sudo scripts/real-vm --image noble-server-cloudimg-amd64.img
