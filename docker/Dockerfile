# Warren's container image, which runs one binary as a dedicated user.
#
#   docker build -f docker/Dockerfile -t warren .
#
# `--target rabbitmq` builds a drop-in replacement for RabbitMQ's image (docs/start/docker.md).
#
# The builder has the toolchain of rust-toolchain.toml already; RUSTUP_TOOLCHAIN keeps rustup from
# fetching the components that only developers need.
FROM rust:1.95.0-bookworm@sha256:6258907abe69656e41cd992e0b705cdcfabcbbe3db374f92ed2d47121282d4a1 AS build
ENV RUSTUP_TOOLCHAIN=1.95.0 \
    CARGO_PROFILE_DIST_STRIP=symbols \
    CARGO_TERM_COLOR=never
WORKDIR /src
COPY . .
# Published images set this to "true". They are faster, but are compiled twice.
ARG PROFILE_GUIDED=false
# Group 0 may write the volumes, because OpenShift runs containers as a random user of that group.
# /run/warren is for a volume with a bootstrap token that nodes share.
RUN if [ "$PROFILE_GUIDED" = true ]; then \
        rustup component add llvm-tools && set -- xtask/profile-guided.sh target/dist/warren; \
    fi \
    && "$@" cargo build --profile dist --locked --package warren \
    && cargo run --locked --package xtask -- notices /out/usr/share/doc/warren \
    && install -D -m 0755 target/dist/warren /out/usr/local/bin/warren \
    && install -D -m 0755 docker/rabbitmq-entrypoint.sh /entrypoint/docker-entrypoint.sh \
    && install -d -m 0770 -o 10001 -g 0 /out/var/lib/warren /out/run/warren

# Debian, because Dockerfiles that extend RabbitMQ's image install packages with apt-get.
FROM debian:bookworm-slim@sha256:abd67ffcfa541b485a3dff59865ab629aa048a6c613e639d36e7456b0b229241 AS rabbitmq
LABEL org.opencontainers.image.title="Warren" \
      org.opencontainers.image.description="A message broker that replaces RabbitMQ's image" \
      org.opencontainers.image.licenses="Apache-2.0"
# User 999 owns the existing volumes of RabbitMQ. Its directories are open to all, as in RabbitMQ's
# image, so that a new volume serves any `user:`.
# Dockerfiles download plugins into /plugins. Warren ignores these files, and has some built in.
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid rabbitmq --home-dir /var/lib/rabbitmq rabbitmq \
    && install -d -o rabbitmq -g rabbitmq /etc/rabbitmq /etc/rabbitmq/conf.d /opt/rabbitmq/plugins \
    && ln -s /opt/rabbitmq/plugins /plugins \
    && install -d -o rabbitmq -g rabbitmq -m 1777 /var/lib/rabbitmq /var/log/rabbitmq \
    && echo 'loopback_users.guest = false' > /etc/rabbitmq/conf.d/10-defaults.conf \
    && chown rabbitmq:rabbitmq /etc/rabbitmq/conf.d/10-defaults.conf
# Tools for the commands and health checks of Compose files.
# Versions are left open, because Debian's mirrors drop one when its fix comes out.
# IPv4 goes first, because HTTP listens there and BusyBox's `wget` tries one address of `localhost`.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends busybox ca-certificates curl gosu netcat-traditional \
    && rm -rf /var/lib/apt/lists/* \
    && mkdir -p /opt/busybox \
    && busybox --install -s /opt/busybox \
    && ln -s /usr/sbin/gosu /usr/local/bin/gosu \
    && echo 'precedence ::ffff:0:0/96 100' >> /etc/gai.conf \
    && for name in ctl -server -diagnostics -plugins -queues -streams -upgrade; do \
        ln -s warren "/usr/local/bin/rabbitmq$name"; done
COPY --from=build /out/ /
# Commands of Compose files call the entry point by the name that it has in RabbitMQ's image.
COPY --from=build /entrypoint/ /usr/local/bin/
# BusyBox comes last, so that a package that is installed later replaces its command.
ENV HOME=/var/lib/rabbitmq \
    PATH=$PATH:/opt/busybox
# There is no WORKDIR, because Dockerfiles that extend RabbitMQ's image use paths relative to /.
VOLUME /var/lib/rabbitmq
EXPOSE 5671 5672 15671 15672 15691 15692 25672
# It starts as root, gives the data directory to the node's user, and becomes that user.
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["rabbitmq-server"]

# glibc, for name look-ups, and libgcc; no shell, no package manager.
FROM gcr.io/distroless/cc-debian12:nonroot@sha256:9dac0a79194e45a7da0158a9c6da57b217585af0786db3845d1f0ec1a0dd182f
LABEL org.opencontainers.image.title="Warren" \
      org.opencontainers.image.description="A message broker that RabbitMQ's clients use unchanged" \
      org.opencontainers.image.licenses="Apache-2.0"
# Copying the whole tree preserves the owners and modes of its directories.
COPY --from=build /out/ /

# Fixed numbers, so that a volume keeps its owner from one image to the next.
USER 10001:10001
# The data is in /var/lib/warren and all ports listen on 0.0.0.0, unless a file, a variable or a
# flag says otherwise.
ENV WARREN_DEFAULTS=container
WORKDIR /var/lib/warren
VOLUME /var/lib/warren
# AMQP, HTTP, metrics, other nodes.
EXPOSE 5672 15672 15692 25672
# MQTT, streams, three WebSocket ports and STOMP, which are closed unless WARREN_PROTOCOLS enables them.
EXPOSE 1883 5552 15674 15675 15678 61613
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=2m --retries=3 \
    CMD ["/usr/local/bin/warren", "health", "--ready"]
ENTRYPOINT ["/usr/local/bin/warren"]
CMD ["start"]
