# The image of raftproxy has one static binary, an unprivileged user, and a directory for the Raft log. It has no shell.
#
#     docker build --file deploy/Dockerfile --tag raftproxy:latest .
#
# BuildKit is not necessary, so the old builder and docker-compose 1.29 work, too.

FROM golang:1.26-bookworm AS build
WORKDIR /src

# The source of Go modules, for machines that need their own settings. By default, these are Go's defaults.
ARG GOPROXY
ARG GONOPROXY
ARG GOSUMDB
ARG GONOSUMDB
ARG GOPRIVATE
ARG GOFLAGS

# The binary contains glibc. This is safe, because its C code (the SQL parser and zstd) neither looks up names nor loads
# libraries. These tags prevent Go's packages from doing so through glibc.
ENV CGO_ENABLED=1 GOTOOLCHAIN=local TAGS=netgo,osusergo

# The dependencies rarely change, but take most of the build time, above all the C code of the parser. So they have
# their own layers.
COPY go.mod go.sum ./
RUN go mod download
RUN go build -trimpath -tags "$TAGS" github.com/pganalyze/pg_query_go/v6 github.com/lni/dragonboat/v4 \
      github.com/lni/dragonboat/v4/plugin/tan

ARG VERSION=dev
COPY . .
RUN go build -trimpath -tags "$TAGS" -ldflags "-s -w -linkmode external -extldflags -static -X main.version=$VERSION" \
      -o /out/bin/raftproxy ./cmd/raftproxy

# Besides the binary, the last stage has files of root, the data directory, and directories for certificates. A new volume
# gets the owner of the directory on which it is mounted. So there is a directory for each member, up to nine.
RUN mkdir -p /out/root/etc/ssl/certs /out/root/tmp /out/root/var/lib /out/data/raftproxy \
 && for n in 1 2 3 4 5 6 7 8 9; do mkdir -p "/out/certs/certs/member-$n"; done && chmod -R 0700 /out/certs/certs \
 && cp /etc/ssl/certs/ca-certificates.crt /out/root/etc/ssl/certs/ \
 && echo 'raftproxy:x:65532:65532:raftproxy:/var/lib/raftproxy:/sbin/nologin' >/out/root/etc/passwd \
 && echo 'raftproxy:x:65532:' >/out/root/etc/group \
 && chmod 1777 /out/root/tmp && chmod 0700 /out/data/raftproxy

FROM scratch
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="raftproxy" \
      org.opencontainers.image.description="PostgreSQL proxy with a small key-value table replicated over Raft" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION"

COPY --from=build /out/root /
# These commands copy the parent directories, because only the contents of a copied directory keep their modes.
COPY --from=build --chown=65532:65532 /out/data /var/lib
COPY --from=build --chown=65532:65532 /out/certs /
COPY --from=build /out/bin/raftproxy /usr/local/bin/raftproxy

USER 65532:65532
ENV RAFTPROXY_DATA_DIR=/var/lib/raftproxy
VOLUME /var/lib/raftproxy
# The ports for clients, for the other members, and for metrics-listen. The admin endpoint requires no password, so it
# only listens on the container's loopback.
EXPOSE 6432 7001 9001
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=4s --start-period=30s --retries=3 CMD ["/usr/local/bin/raftproxy", "status", "--ready"]
ENTRYPOINT ["/usr/local/bin/raftproxy"]
CMD ["serve"]
