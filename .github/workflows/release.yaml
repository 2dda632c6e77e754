# Turns a tag such as v0.2.0 into a release. deploy/README.md lists its files.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # The chart, the libraries and the manual are the same for all processors.
  portable:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: azure/setup-helm@v4
      - run: bash deploy/release-portable "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: files-portable
          path: target/release-portable/
      - run: cargo install --locked --debug mdbook mdbook-mermaid
      - run: bash deploy/manual
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/manual/site

  binaries:
    needs: portable
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # The script tries each file in an empty root directory, for which it needs mounts.
    container:
      image: rust:1.100.1-trixie
      options: --privileged
    steps:
      - uses: actions/checkout@v7
      - run: apt-get update && apt-get install --yes --no-install-recommends buildah python3-venv
      - run: bash deploy/release && rm target/release-files/SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: files-${{ matrix.runner }}
          path: target/release-files/

  publish:
    needs: binaries
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: files-*
          merge-multiple: true
      - run: sha256sum -- * >SHA256SUMS
      - name: Push one image for both processors
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          buildah manifest create all
          for archive in ./*-image.tar; do
            buildah manifest add all "docker-archive:$archive"
          done
          buildah manifest push --all all "docker://$image"
      - name: Push the chart
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push "quipu-${GITHUB_REF_NAME#v}.tgz" "oci://ghcr.io/${GITHUB_REPOSITORY,,}/charts"
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes ./*

  site:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v4
