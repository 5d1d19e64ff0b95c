name: Set up
description: Installs Rust and micromamba, and restores the build cache.

inputs:
  cache-key:
    description: Separates the caches of jobs that build with different profiles.
    default: ci

runs:
  using: composite
  steps:
    - name: Install Rust
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache-key }}
    - uses: mamba-org/setup-micromamba@v2
