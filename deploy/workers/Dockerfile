# docker build -t thumbnails -f deploy/workers/Dockerfile .
#
# Nodes and workers import the same module. Only workers need Pillow, so the nodes could have a smaller image.
FROM python:3.15-slim

WORKDIR /src
COPY pyproject.toml requirements.lock README.md LICENSE _actorkit_alembic.py _actorkit_main.py pytest_actorkit.py ./
COPY actorkit actorkit
# Part of the package, for `actorkit demo`.
COPY examples/capacity_service examples/capacity_service
RUN pip install --no-cache-dir --constraint requirements.lock '.[postgres]' pillow && useradd --uid 10001 node
# With a volume here, a restarted container need not wait for the lease of the crashed one.
RUN install -d -o node /var/lib/actorkit
ENV ACTORKIT_LOCK_DIRECTORY=/var/lib/actorkit

USER 10001
WORKDIR /app
COPY examples/thumbnails examples/thumbnails
COPY deploy/workers/start_jobs.py start_jobs.py
# Health checks need no token. Metrics and the console do.
ENV ACTORKIT_OPERATIONS=0.0.0.0:9180
EXPOSE 9180
ENTRYPOINT ["actorkit"]
