# Builds, tests and pushes Warren. The pushed tag starts the promotion in spinnaker.json.
# Copy this file to .github/workflows/. Set the variable REGISTRY, such as registry.example.com/team,
# and the secrets REGISTRY_LOGIN and REGISTRY_TOKEN. For Amazon ECR, they are an access key's ID and secret.
name: Warren
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency: ${{ github.workflow }}-${{ github.ref }}
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      REGISTRY: ${{ vars.REGISTRY || 'localhost' }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The contract check reads the released commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Build
        run: cargo build --locked --profile ci --workspace
      - name: DEV gate
        run: deploy/pipelines/gate.py dev
      - name: Images
        run: |
          docker build -f docker/Dockerfile -t "$REGISTRY/warren:$GITHUB_SHA" .
          docker build -f deploy/pipelines/Dockerfile -t "$REGISTRY/warren-gates:$GITHUB_SHA" deploy
      - name: Push
        if: github.event_name == 'push'
        env:
          LOGIN: ${{ secrets.REGISTRY_LOGIN }}
          TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          deploy/pipelines/registry-login.sh
          docker push "$REGISTRY/warren-gates:$GITHUB_SHA"
          docker push "$REGISTRY/warren:$GITHUB_SHA"
