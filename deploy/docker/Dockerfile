# syntax=docker/dockerfile:1
# The daemon in a container. Build from the root of the sources:
#   docker build -f deploy/docker/Dockerfile -t distrilock:0.1.0 .
# The tag pins the runtime's version; put its digest (@sha256:…) behind it where builds must be the same for ever.
FROM denoland/deno:debian-2.9.6

WORKDIR /app
ENV DENO_DIR=/app/.deno DENO_NO_UPDATE_CHECK=1 NO_COLOR=1
# Fits the heap to the memory limit of the container.
ENV DENO_USE_CGROUPS=1
# For --etcd-managed: the daemon runs a member of an etcd cluster.
COPY --from=quay.io/coreos/etcd:v3.5.23 /usr/local/bin/etcd /usr/local/bin/
COPY deno.json deno.lock mod.ts ./
COPY client ./client
COPY ffi ./ffi
COPY server ./server
# Dependencies are fetched now, by their hashes in deno.lock, and never at run time (--cached-only).
RUN deno cache --frozen server/main.ts \
  && chmod -R a+rX /app \
  && install -d -o 13123 -g 13123 -m 0750 /locks

USER 13123:13123
VOLUME /locks
EXPOSE 13123 13124
STOPSIGNAL SIGTERM
# Give the container more time to stop than --drain-timeout (30 s): docker stop --time 45.
# With TLS set HEALTH_URL=https://127.0.0.1:13124/livez.
ENV HEALTH_URL=http://127.0.0.1:13124/livez
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
  CMD ["deno", "eval", "--quiet", "--unsafely-ignore-certificate-errors=127.0.0.1", \
  "const { ok } = await fetch(Deno.env.get('HEALTH_URL')); Deno.exit(ok ? 0 : 1);"]

# Both C libraries are named, of which the image has one: a permission for a file that is not there allows nothing.
ENTRYPOINT ["deno", "run", "--no-prompt", "--cached-only", "--quiet", "--allow-env", "--allow-net", \
  "--allow-ffi=/lib/x86_64-linux-gnu/libc.so.6,/lib/aarch64-linux-gnu/libc.so.6", \
  "--allow-read=/locks,/run/secrets", "--allow-write=/locks", "--allow-run=etcd", "server/main.ts"]
CMD ["serve", "--directory", "/locks"]
