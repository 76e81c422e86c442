# docs/release.md describes the steps, and the variables IMAGE and MAINTAINER.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release

env:
  IMAGE: ${{ vars.IMAGE }}
  MAINTAINER: ${{ vars.MAINTAINER }}

jobs:
  ci:
    name: CI
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository] actionlint refuses that syntax
    permissions:
      contents: read

  build:
    name: Build on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    permissions:
      contents: read
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: make release
      - name: The tag must be the program's version
        run: test "$(build/release/dist/eagle-node version)" = "eagle-node ${GITHUB_REF_NAME#v}"
      - name: Remove the runner's Docker, which conflicts with the distribution's
        run: sudo apt-get purge --yes '~i~n^docker' '~i~n^containerd'
      - run: make release-test PROVEN="wheel pex pyz executable deb rpm image"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: ${{ matrix.runner }}
          path: dist/release
          if-no-files-found: error

  publish:
    name: Sign and publish
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write # the release
      packages: write # the image
      id-token: write # keyless signatures
      attestations: write # provenance
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          path: built
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - name: Merge the architectures, and sign the checksums
        run: |
          mkdir files
          cp built/ubuntu-24.04-arm/eagle* files
          cp built/ubuntu-24.04/eagle* files
          cd files
          sha256sum eagle* >SHA256SUMS
          cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
      - uses: actions/attest-build-provenance@4d101475d8b20a2381f78447822ac1eab6504dd8 # v4.2.2
        with:
          subject-checksums: files/SHA256SUMS
      - name: Push and sign the image
        if: env.IMAGE != ''
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}" <<<"$REGISTRY_PASSWORD"
          podman manifest create release
          for archive in files/*.oci.tar; do podman manifest add release "oci-archive:$archive"; done
          podman manifest push --all --digestfile digest release "docker://$IMAGE:${GITHUB_REF_NAME#v}"
          cosign sign --yes "$IMAGE@$(cat digest)"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag
          --notes-file built/ubuntu-24.04/NOTES.md files/*

  site:
    name: Publish the documentation
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write # the branch gh-pages
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: gh auth setup-git && make site MKDOCS="gh-deploy --force"
        env:
          GH_TOKEN: ${{ github.token }}
          REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
