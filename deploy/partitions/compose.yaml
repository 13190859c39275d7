# Three nodes, a journal of two partitions with a synchronous standby each, and Prometheus, on one machine:
#
#   docker compose -f deploy/partitions/compose.yaml up --build
#
# Ports are published on loopback only: 8080 to 8082 for the nodes' HTTP, and 9090 for Prometheus.
# Clients and the page need the token that the first `up` generates:
#
#   docker compose -f deploy/partitions/compose.yaml exec n1 cat /run/capacity/tokens
#
# To see an outage, pause or stop the service db1 or db1-standby. The entities of partition 0 keep working.
#
# Nothing here promotes a standby, and a partition commits nothing without one. In production, give each partition three
# servers with Patroni, as in deploy/patroni.
name: capacity-partitions

x-primary: &primary
  image: postgres:17
  environment:
    POSTGRES_USER: capacity
    # Only the containers of this file reach it.
    POSTGRES_PASSWORD: capacity
  healthcheck:
    # By TCP: while it makes its files, the server answers on its socket only.
    test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "capacity"]
    interval: 1s
    retries: 60

x-standby: &standby
  image: postgres:17
  user: postgres
  entrypoint: ["sh", "/standby.sh"]
  environment:
    PGUSER: capacity
    PGPASSWORD: capacity
    PGDATA: /var/lib/postgresql/data/standby
  healthcheck:
    test: ["CMD-SHELL", "psql -h 127.0.0.1 -Atc 'SELECT status FROM pg_stat_wal_receiver' | grep -q streaming"]
    interval: 1s
    retries: 60

x-node: &node
  image: capacity-service
  # The service "setup" builds it.
  pull_policy: never
  entrypoint: ["actorkit"]
  # For your own application in deploy/app: ["node", "--config", "actorkit.toml"]
  command: ["demo", "node", "--http-tokens", "/run/capacity/tokens"]
  environment: &environment
    # Partition 0, home. It stores the address of partition 1, where nodes use the same user and password.
    ACTORKIT_JOURNAL: postgresql://capacity:capacity@db0:5432,db0-standby:5432/capacity
    # For the health check, which needs no token, and for Prometheus, which sends it.
    ACTORKIT_OPERATIONS: 0.0.0.0:9180
  expose: ["9180"]
  depends_on:
    # A node that started first would create a journal of one database.
    setup: {condition: service_completed_successfully}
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
  db0:
    <<: *primary
    volumes:
      - db0:/var/lib/postgresql/data
      - ./primary.sh:/docker-entrypoint-initdb.d/primary.sh:ro
  db0-standby:
    <<: *standby
    command: ["db0:5432"]
    volumes:
      - db0-standby:/var/lib/postgresql/data
      - ./standby.sh:/standby.sh:ro
    depends_on:
      db0: {condition: service_healthy}
  db1:
    <<: *primary
    volumes:
      - db1:/var/lib/postgresql/data
      - ./primary.sh:/docker-entrypoint-initdb.d/primary.sh:ro
  db1-standby:
    <<: *standby
    command: ["db1:5432"]
    volumes:
      - db1-standby:/var/lib/postgresql/data
      - ./standby.sh:/standby.sh:ro
    depends_on:
      db1: {condition: service_healthy}
  # Creates the journal unless it exists, and likewise a token for clients. Writes the operator token for Prometheus.
  setup:
    image: capacity-service
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    pull_policy: build
    environment: *environment
    # A new volume belongs to root.
    user: root
    entrypoint: ["sh", "-c"]
    command:
      - >-
        [ -s /run/capacity/tokens ]
        || python -c 'import secrets; print(secrets.token_hex(24))' > /run/capacity/tokens;
        if [ -f actorkit.toml ]; then export ACTORKIT_CONFIG=actorkit.toml; fi;
        actorkit journal create "$$ACTORKIT_JOURNAL" --partition postgresql://db1:5432,db1-standby:5432/capacity
        && actorkit journal token > /run/actorkit/token
    volumes:
      - http-tokens:/run/capacity
      - token:/run/actorkit
    depends_on:
      db0-standby: {condition: service_healthy}
      db1-standby: {condition: service_healthy}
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
    volumes:
      - ../monitoring/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - token:/run/actorkit:ro
    ports: ["127.0.0.1:9090:9090"]
    depends_on:
      setup:
        condition: service_completed_successfully

volumes:
  db0:
  db0-standby:
  db1:
  db1-standby:
  http-tokens:
  locks:
  token:
