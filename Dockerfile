# One image for coordinators and storage nodes: the one binary. The chart also uses the base image's `sh` and `cp`.
#
#   docker build --build-arg OUTRIDER_COMMIT="$(git rev-parse --short HEAD)" -t outrider:0.7.0 .
#   docker run --rm outrider:0.7.0 --help

FROM rust:1.100-slim-bookworm AS build
# The C parts of ring and zstd; nothing else is compiled from C, nothing from C++.
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev make \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The build context has no .git.
ARG OUTRIDER_COMMIT=
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked -p outrider \
 && install -D -m 755 target/dist/outrider /out/outrider \
 && install -d -m 750 -o 10001 -g 10001 /out/data

FROM debian:bookworm-slim
# No trust store is needed: a fabric has its own CA, and the program carries the public ones.
COPY --from=build /out/outrider /usr/local/bin/outrider
COPY --from=build --chown=10001:10001 /out/data /var/lib/outrider
USER 10001:10001
WORKDIR /var/lib/outrider
VOLUME /var/lib/outrider
# As the chart uses them: gRPC, chunks over QUIC, metrics and health, the console.
EXPOSE 9800/tcp 9811/udp 9809/tcp 9880/tcp
ENTRYPOINT ["/usr/local/bin/outrider"]
