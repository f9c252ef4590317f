name: Test
description: Runs ./scripts/test as root, which the tests with containers need, with a cache of RocksDB and the dependencies.
inputs:
  arguments:
    description: Arguments of ./scripts/test.
    required: true
  cache:
    description: The name of the cache.
    default: gate
runs:
  using: composite
  steps:
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/quiltd
          target
        # Each kind of job builds other things.
        key: build-${{ runner.arch }}-${{ inputs.cache }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}
        restore-keys: |
          build-${{ runner.arch }}-${{ inputs.cache }}-
          build-${{ runner.arch }}-gate-
    - shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
      run: |
        # The cache is saved by the runner's own user, who cannot keep the owners and devices of an installed Debian.
        trap 'sudo rm -rf ~/.cache/quiltd/debian; sudo chown -R "$USER" ~/.cache/quiltd target' EXIT
        sudo git config --system --add safe.directory "$PWD"
        read -ra arguments <<< "$ARGUMENTS"
        sudo env "PATH=$PATH" "HOME=$HOME" CI=true ./scripts/test --strict "${arguments[@]}"
