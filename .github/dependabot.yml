version: 2
updates:
  # The fuzz targets, the DNS program and the Kubernetes controller are separate workspaces with their own lock files.
  - package-ecosystem: cargo
    directories: ["/", "/tests/fuzz", "/node/dns", "/node/kubernetes"]
    schedule:
      interval: weekly
    # Most advisories concern indirect dependencies.
    allow:
      - dependency-type: all
    # Its minor version selects a Unicode backend. See tests/Cargo.toml.
    ignore:
      - dependency-name: idna_adapter
        update-types: ["version-update:semver-minor"]
    groups:
      compatible:
        update-types: [minor, patch]
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
