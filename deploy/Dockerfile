# docker build -t capacity-service -f deploy/Dockerfile .
FROM python:3.12-slim

WORKDIR /src
COPY pyproject.toml README.md LICENSE _actorkit_alembic.py _actorkit_main.py pytest_actorkit.py ./
COPY actorkit actorkit
COPY examples/capacity_service examples/capacity_service
RUN pip install --no-cache-dir '.[postgres]' && useradd --uid 10001 node
# With a volume here, a restarted container need not wait for the lease of the crashed one.
RUN install -d -o node /var/lib/actorkit
ENV ACTORKIT_LOCK_DIRECTORY=/var/lib/actorkit

USER 10001
WORKDIR /app
ENV ACTORKIT_HTTP=0.0.0.0:8080
EXPOSE 8080 9180
# The process gets signals itself: SIGTERM makes it leave the cluster.
# For an application of your own, copy it to /app and use ENTRYPOINT ["actorkit", "node", "shop.domain"], without CMD.
ENTRYPOINT ["actorkit", "demo"]
CMD ["node"]
