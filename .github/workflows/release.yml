name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  # Packages from Debian 12 also install on Debian 13. The container is privileged because their trial installation needs mounts.
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          version=$(cargo pkgid --package drover-ctl | sed 's/.*[#@]//')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version. Change the version, or use the tag v$version."
            exit 1
          fi
      - uses: actions/setup-node@v6
        with:
          node-version: 22
      - name: Prepare the container
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y mmdebstrap
      - run: cargo xtask dist --verify
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: target/dist/*.deb
          if-no-files-found: error

  # A separate job, so that no dependency's build script runs with a token that can write.
  publish:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages
      - name: Write the checksums
        run: |
          # GitHub replaces the tilde of a pre-release in the names of attached files.
          for file in *.deb; do
            if [[ $file == *'~'* ]]; then mv -- "$file" "${file//\~/.}"; fi
          done
          sha256sum -- *.deb > SHA256SUMS
      - name: Attach the packages
        run: |
          if gh release view "$GITHUB_REF_NAME" > /dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" ./*.deb SHA256SUMS
          else
            options=(--verify-tag --title "Drover ${GITHUB_REF_NAME#v}" --notes "CHANGELOG.md lists the changes.")
            if [[ $GITHUB_REF_NAME == *-* ]]; then options+=(--prerelease); fi
            gh release create "$GITHUB_REF_NAME" "${options[@]}" ./*.deb SHA256SUMS
          fi
