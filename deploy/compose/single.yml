# One server with its directory in a volume: docker compose -f deploy/compose/single.yml up --build
# The ports are published on localhost only. Before exposing them, enable access keys and TLS: make the files
# readable by user 13123, mount them (volumes: ["./secrets:/run/secrets:ro"]), and replace --insecure with
#   "--access-keys", "/run/secrets/access-keys", "--tls-cert", "/run/secrets/cert.pem", "--tls-key", "/run/secrets/key.pem"
# Also set environment: { HEALTH_URL: "https://127.0.0.1:13124/livez" }
name: distrilock

services:
  distrilock:
    image: registry.invalid/owner/distrilock:0.1.0
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    command: [
      "serve",
      "--address",
      ":13123",
      "--http-address",
      ":13124",
      "--insecure",
    ]
    init: true
    restart: unless-stopped
    stop_grace_period: 45s
    read_only: true
    tmpfs: ["/tmp"]
    cap_drop: ["ALL"]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: 65536
    volumes: ["locks:/var/lib/distrilock"]
    ports: ["127.0.0.1:13123:13123", "127.0.0.1:13124:13124"]

volumes:
  locks:
