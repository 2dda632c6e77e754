name: Languages
description: Installs Go, Node.js, Python, Java, Maven and micromamba, in the versions that the tests need.

runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version-file: src/sdk/go/go.mod
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    - uses: stCarolas/setup-maven@v5
      with:
        maven-version: 3.10.3
    - uses: mamba-org/setup-micromamba@v2
    # The jobs run in a Debian container, and `actions/setup-python` has builds only for Ubuntu.
    - shell: bash
      run: |
        micromamba create --yes --prefix /opt/python --channel conda-forge "python=$(<.python-version)"
        echo /opt/python/bin >>"$GITHUB_PATH"
