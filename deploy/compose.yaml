# Three nodes, their journal in PostgreSQL, and Prometheus with the alert rules, on one machine:
#
#   docker compose -f deploy/compose.yaml up --build
#
# Ports are published on loopback only: 8080 to 8082 for the nodes' HTTP, and 9090 for Prometheus.
# Clients and the page need the token that the first `up` generates:
#
#   docker compose -f deploy/compose.yaml exec n1 cat /run/capacity/tokens
#
# The nodes' image has no pg_dump. To back up the database:
#
#   docker compose -f deploy/compose.yaml exec -T postgres pg_dump -U capacity -Fc capacity > ~/capacity.dump
#
# Each `up` creates the journal if it is missing. With real data, take `journal init` out of the service "setup".
name: capacity

x-node: &node
  image: capacity-service
  # The service "setup" builds it.
  pull_policy: never
  entrypoint: ["actorkit"]
  # For your own application in deploy/app: ["node", "--config", "actorkit.toml"]
  command: ["demo", "node", "--http-tokens", "/run/capacity/tokens"]
  environment: &environment
    # All that a node has to know. It meets the others there.
    ACTORKIT_JOURNAL: postgresql://capacity:capacity@postgres/capacity
    # For the health check, which needs no token, and for Prometheus, which sends it.
    ACTORKIT_OPERATIONS: 0.0.0.0:9180
  expose: ["9180"]
  depends_on:
    setup:
      condition: service_completed_successfully
  restart: on-failure
  # The image's ACTORKIT_LOCK_DIRECTORY. Containers that share it notice each other's crashes at once.
  volumes:
    - locks:/var/lib/actorkit
    - http-tokens:/run/capacity:ro
  # The longest that leaving takes, with a leave delay of 5 s.
  stop_grace_period: 60s
  healthcheck:
    test: ["CMD", "python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:9180/health/ready')"]
    interval: 5s
    start_period: 60s

services:
  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: capacity
      # Only the containers of this file reach it.
      POSTGRES_PASSWORD: capacity
    volumes:
      - journal:/var/lib/postgresql/data
    healthcheck:
      # By TCP: while it makes its files, the server answers on its socket only.
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "capacity"]
      interval: 1s
      retries: 60
  # Creates the journal unless it exists, and likewise a token for clients. Writes the operator token for Prometheus.
  setup:
    image: capacity-service
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    pull_policy: build
    environment: *environment
    # A new volume belongs to root.
    user: root
    entrypoint: ["sh", "-c"]
    # Your application's file may have the number of shards.
    command:
      - >-
        [ -s /run/capacity/tokens ]
        || python -c 'import secrets; print(secrets.token_hex(24))' > /run/capacity/tokens;
        if [ -f actorkit.toml ]; then export ACTORKIT_CONFIG=actorkit.toml; fi;
        actorkit journal init "$$ACTORKIT_JOURNAL" && actorkit journal token > /run/actorkit/token
    volumes:
      - http-tokens:/run/capacity
      - token:/run/actorkit
    depends_on:
      postgres:
        condition: service_healthy
  n1:
    <<: *node
    hostname: n1
    ports: ["127.0.0.1:8080:8080"]
  n2:
    <<: *node
    hostname: n2
    ports: ["127.0.0.1:8081:8080"]
  n3:
    <<: *node
    hostname: n3
    ports: ["127.0.0.1:8082:8080"]
  prometheus:
    image: prom/prometheus:v2.53.0
    restart: unless-stopped
    volumes:
      - ./monitoring/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - token:/run/actorkit:ro
    ports: ["127.0.0.1:9090:9090"]
    depends_on:
      setup:
        condition: service_completed_successfully

volumes:
  journal:
  http-tokens:
  locks:
  token:
