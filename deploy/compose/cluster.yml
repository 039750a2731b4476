# Three servers with managed etcd, and Prometheus and Grafana. Start them, and the first time create the cluster:
#   docker compose -f deploy/compose/cluster.yml up --build --detach
#   docker compose -f deploy/compose/cluster.yml exec distrilock1 distrilock cluster bootstrap
# Give clients all three addresses. The cluster tolerates the loss of any one server.
# This single-host setup is for evaluation. In production, run a server on each of three hosts.
name: distrilock-cluster

# The store's options are variables, so that "distrilock cluster" sees them too.
x-environment: &environment
  DISTRILOCK_ETCD_MANAGED: distrilock1,distrilock2,distrilock3
  DISTRILOCK_INSECURE: "true"

x-server: &server
  image: registry.invalid/owner/distrilock:0.1.0
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  command: ["serve", "--address", ":13123", "--http-address", ":13124"]
  init: true
  restart: unless-stopped
  stop_grace_period: 45s
  read_only: true
  tmpfs: ["/tmp"]
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536

services:
  distrilock1:
    <<: *server
    hostname: distrilock1
    environment:
      <<: *environment
      DISTRILOCK_ETCD_SELF: distrilock1
    volumes: ["distrilock1:/var/lib/distrilock"]
    ports: ["127.0.0.1:13123:13123", "127.0.0.1:13124:13124"]
  distrilock2:
    <<: *server
    hostname: distrilock2
    environment:
      <<: *environment
      DISTRILOCK_ETCD_SELF: distrilock2
    volumes: ["distrilock2:/var/lib/distrilock"]
    ports: ["127.0.0.1:23123:13123", "127.0.0.1:23124:13124"]
  distrilock3:
    <<: *server
    hostname: distrilock3
    environment:
      <<: *environment
      DISTRILOCK_ETCD_SELF: distrilock3
    volumes: ["distrilock3:/var/lib/distrilock"]
    ports: ["127.0.0.1:33123:13123", "127.0.0.1:33124:13124"]

  prometheus:
    image: prom/prometheus:v2.53.1
    restart: unless-stopped
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]
  grafana:
    image: grafana/grafana:11.1.0
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_USERS_ALLOW_SIGN_UP: "false"
    volumes:
      - ../grafana/provisioning/datasource.yml:/etc/grafana/provisioning/datasources/distrilock.yml:ro
      - ../grafana/provisioning/dashboards.yml:/etc/grafana/provisioning/dashboards/distrilock.yml:ro
      - ../grafana/dashboard.json:/var/lib/grafana/dashboards/distrilock.json:ro
    depends_on: [prometheus]
    ports: ["127.0.0.1:3000:3000"]

volumes:
  distrilock1:
  distrilock2:
  distrilock3:
  prometheus:
