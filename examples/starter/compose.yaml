# Two nodes and PostgreSQL on one machine. Build the base image first, as the Dockerfile says.
name: market

x-node: &node
  build: .
  environment:
    ACTORKIT_JOURNAL: postgresql://market:market@postgres/market
  depends_on:
    postgres:
      condition: service_healthy
  restart: on-failure
  # The longest that leaving takes, with the leave delay of actorkit.toml.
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
      POSTGRES_USER: market
      # Only the containers of this file reach it.
      POSTGRES_PASSWORD: market
    volumes:
      - journal:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "market"]
      interval: 1s
      retries: 60
  n1:
    <<: *node
    ports: ["127.0.0.1:8001:8080"]
  n2:
    <<: *node
    ports: ["127.0.0.1:8002:8080"]

volumes:
  journal:
