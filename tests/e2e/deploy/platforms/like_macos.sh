#!/bin/sh
# Usage: unshare --mount like_macos.sh DENO PROGRAM [ARGUMENT…]
#
# Runs PROGRAM with the limitations of macOS: no /proc, no timeout(1), and bash as /bin/sh.
set -eu
mount -t tmpfs hidden /proc
mkdir /proc/self /proc/bin
# Deno for Linux cannot start without this link.
ln -s "$1" /proc/self/exe
shift
# Linux's ps(1) reads /proc, so it alone gets to see the real one.
printf '#!/bin/sh\nexec unshare --mount-proc %s "$@"\n' "$(command -v ps)" >/proc/bin/ps
printf '#!/bin/sh\nexit 127\n' >/proc/bin/timeout
chmod +x /proc/bin/*
mount --bind /bin/bash /bin/sh
PATH=/proc/bin:$PATH exec "$@"
