# docker build -t capacity-service -f deploy/Dockerfile .
#
# It runs the capacity service, which needs a file of tokens: mount one, and name it in ACTORKIT_HTTP_TOKENS.
# For your own application, put its files into deploy/app, and change only the command in compose.yaml or kubernetes.yaml.
#
# It has actorkit in pure Python. For the compiled form, add --build-arg COMPILED=1.

# A compiled wheel fits one version of Python, so both stages start from this image.
FROM python:3.15-slim AS base

FROM base AS wheel
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
WORKDIR /src
COPY pyproject.toml requirements.lock README.md LICENSE hatch_build.py ./
COPY _actorkit_alembic.py _actorkit_main.py pytest_actorkit.py ./
COPY actorkit actorkit
COPY examples/capacity_service examples/capacity_service
# mypyc checks the code against the types of its dependencies, so the build needs the locked versions too.
RUN pip install --no-cache-dir --constraint requirements.lock . hatchling mypy setuptools
ARG COMPILED=0
RUN HATCH_BUILD_HOOK_ENABLE_CUSTOM=$COMPILED pip wheel --no-build-isolation --no-deps --wheel-dir dist .

# The compiler stays behind in the stage above.
FROM base
WORKDIR /src
COPY requirements.lock ./
COPY --from=wheel /src/dist dist
RUN pip install --no-cache-dir --constraint requirements.lock "$(ls dist/*.whl)[asgi,postgres,tables]"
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
