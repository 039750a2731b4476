#!/bin/sh
# Usage: build_image.sh SCRATCH DENO
#
# Builds the unmodified Dockerfile without a registry, on stand-ins for its base images: a minimal Debian with the
# executable DENO, and the etcd on the PATH. Creates the container "test". Requires root, buildah and debootstrap.
set -eu
scratch=$1
deno=$2
cd "$(dirname "$0")/../.."
dockerfile=deploy/docker/Dockerfile
# buildah's default limits can exceed those of a CI container.
limits="--ulimit nofile=8192:8192 --ulimit nproc=4096:4096"

debootstrap --variant=minbase bookworm "$scratch/debian"
cp -L "$deno" "$scratch/debian/usr/bin/deno"
install -Dm644 /etc/ssl/certs/ca-certificates.crt "$scratch/debian/etc/ssl/certs/ca-certificates.crt"
base=$(buildah from scratch)
buildah add "$base" "$scratch/debian" /
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin --env DENO_TLS_CA_STORE=system "$base"
buildah commit --rm "$base" "docker.io/$(sed -n 's/^FROM //p' $dockerfile)"

base=$(buildah from scratch)
buildah add "$base" "$(command -v etcd)" /usr/local/bin/etcd
buildah commit --rm "$base" "$(sed -n 's/^COPY --from=\([^ ]*\).*/\1/p' $dockerfile)"

buildah bud --format docker --pull-never $limits --ignorefile $dockerfile.dockerignore -f $dockerfile -t distrilock .
buildah from --pull-never $limits --name test distrilock
