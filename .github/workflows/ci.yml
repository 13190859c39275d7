name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    # Debian has every program that .ci/run installs. Ubuntu's chromium is a snap.
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      # The tests kill processes, and an init process must reap their orphans. Chromium needs the shared memory.
      options: --init --shm-size=1g
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          # The compatibility tests run the earlier releases from their commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Let git read the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  containers:
    # The only check that runs the images. The tests read their files, and run their commands without a container.
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the image, start Compose and send a request
        run: |
          docker compose -f deploy/compose.yaml build setup
          docker compose -f deploy/compose.yaml up --detach
          token=$(docker compose -f deploy/compose.yaml exec -T n1 cat /run/capacity/tokens)
          curl --fail --silent --show-error --retry 60 --retry-delay 2 --retry-all-errors \
            --oauth2-bearer "$token" --json '{"pool_id": "gpu", "capacity": 8}' http://127.0.0.1:8080/rpc/pools
      - name: Do the same with the starter, which serves FastAPI
        run: |
          docker tag capacity-service localhost/actorkit
          docker compose -f examples/starter/compose.yaml up --build --wait
          curl --fail --silent --show-error --request POST http://127.0.0.1:8001/stock/add/tea/5
      - name: Show the logs
        if: failure()
        run: |
          docker compose -f deploy/compose.yaml logs
          docker compose -f examples/starter/compose.yaml logs
