# docker build -t capacity-service -f deploy/Dockerfile .
#
# It runs the capacity service, which needs a file of tokens: mount one, and name it in ACTORKIT_HTTP_TOKENS.
# For your own application, put its files into deploy/app, and change only the command in compose.yaml or kubernetes.yaml.

FROM python:3.15-slim
WORKDIR /src
COPY pyproject.toml requirements.lock README.md LICENSE ./
COPY _actorkit_alembic.py _actorkit_main.py pytest_actorkit.py ./
COPY actorkit actorkit
COPY examples/capacity_service examples/capacity_service
RUN pip install --no-cache-dir --constraint requirements.lock '.[asgi,postgres,tables]'
RUN useradd --uid 10001 node
# With a volume here, a restarted container need not wait for the lease of the crashed one.
RUN install -d -o node /var/lib/actorkit
ENV ACTORKIT_LOCK_DIRECTORY=/var/lib/actorkit

WORKDIR /app
# Without the constraints, which also pin the tools of actorkit's tests. Installed packages stay unless yours need others.
COPY deploy/app/requirements.txt ./
RUN pip install --no-cache-dir --requirement requirements.txt
COPY deploy/app ./

USER 10001
ENV ACTORKIT_HTTP=0.0.0.0:8080
EXPOSE 8080 9180
# The process gets signals itself: SIGTERM makes it leave the cluster.
ENTRYPOINT ["actorkit", "demo"]
CMD ["node"]
