# A pushed tag: builds, signs and publishes its packages (docs/extend/releasing.md). The build runs code of dependencies, so
# only the second job gets the signing key and the right to publish.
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
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install && rustup target add aarch64-unknown-linux-gnu
      - name: Compare the tag with the version
        run: |
          version=$(cargo metadata --no-deps --format-version 1 | jq -r '.packages[] | select(.name == "quiltd").version')
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version"
            exit 1
          fi
          if [[ $version == *-* ]]; then
            echo "::error::$version is not a release: remove -${version#*-} from the version in Cargo.toml"
            exit 1
          fi
      - run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends g++ make libclang-dev g++-aarch64-linux-gnu qemu-user
      - run: cargo xtask dist --arch amd64,arm64 --pgo --out "$RUNNER_TEMP/packages"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: ${{ runner.temp }}/packages
          if-no-files-found: error
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - name: Sign the checksums
        env:
          SIGNING_KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          if [[ -z $SIGNING_KEY ]]; then
            echo "::error::the secret RELEASE_SIGNING_KEY is not set: see docs/extend/releasing.md"
            exit 1
          fi
          sha256sum --check --quiet SHA256SUMS
          openssl dgst -sha256 -sign <(printenv SIGNING_KEY) -out SHA256SUMS.sig SHA256SUMS
      - name: Publish the packages
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          files=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --title "quiltd ${GITHUB_REF_NAME#v}" \
            --notes "See [the changes and upgrade steps]($files/CHANGELOG.md), and how to [install]($files/docs/start/install.md)."
