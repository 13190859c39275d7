# Build the base image first, in actorkit's clone: docker build -t localhost/actorkit -f deploy/Dockerfile .
FROM localhost/actorkit
USER root
COPY pyproject.toml actorkit.toml ./
COPY market market
RUN pip install --no-cache-dir .
USER 10001
ENTRYPOINT ["actorkit"]
CMD ["node", "--config", "actorkit.toml"]
