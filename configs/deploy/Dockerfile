# A Tremula node. Build it in the root of the repository:
#   docker build -f configs/deploy/Dockerfile -t tremula .
# With podman or buildah, add `--format docker`, because the OCI format has no health check.

# Any image with glibc, CA certificates, and Python 3.14 as `python3`.
ARG BASE=python:3.14-slim

FROM ${BASE} AS build
COPY . /src
# What your hooks import, such as "httpx==0.28.1 psycopg[binary]==3.2.9".
ARG HOOK_PACKAGES=""
RUN set -f && python3 -m venv /opt/tremula \
    && /opt/tremula/bin/pip install --no-cache-dir '/src[etcd]' $HOOK_PACKAGES

FROM ${BASE}
RUN groupadd --gid 10001 tremula \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/tremula tremula \
    && install -d -o tremula -g tremula -m 0700 /var/lib/tremula
COPY --from=build /opt/tremula /opt/tremula
ENV PATH=/opt/tremula/bin:$PATH
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
WORKDIR /var/lib/tremula
VOLUME /var/lib/tremula
# Clients, peers, the probes and metrics, and the HTTP API.
EXPOSE 7470 7471 7472 7473
HEALTHCHECK --interval=15s --timeout=15s --start-period=60s \
    CMD ["cluster", "node", "health", "--config", "/etc/tremula/node.toml"]
ENTRYPOINT ["cluster"]
CMD ["node", "start", "--config", "/etc/tremula/node.toml"]
