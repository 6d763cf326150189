# An image that contains only the program and the public certificate authorities. Build it in the
# root folder of the repository:
#
#   docker build --file deploy/Dockerfile --tag conclave .

# The version of Rust in rust-toolchain.toml.
FROM rust:1.100.1-slim-bookworm AS build
WORKDIR /src
COPY . .
# The program is linked statically, because an empty image has no shared libraries.
RUN cargo rustc --locked --release --package conclave-node --bin conclave -- \
    -C target-feature=+crt-static -C strip=debuginfo
RUN mkdir -p /data /skeleton/tmp && chmod 1777 /skeleton/tmp

FROM scratch
COPY --from=build /src/target/release/conclave /conclave
# For the connection to the bucket of --archive-url.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# A new volume gets the owner of this folder.
COPY --from=build --chown=1001:1001 /data /var/lib/conclave
# `conclave archive` and `conclave store create --from` need /tmp. COPY keeps the mode of a folder
# only if it copies the parent.
COPY --from=build /skeleton/ /
USER 1001:1001
# Flags and CONCLAVE_… variables override these values.
ENV ETCD_DATA_DIR=/var/lib/conclave/data \
    ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379
VOLUME /var/lib/conclave
EXPOSE 2379 2380
ENTRYPOINT ["/conclave"]
