# Three daemons on three etcd members, with Prometheus and Grafana: docker compose -f deploy/compose/cluster.yml up --build
# Give clients all three addresses. The cluster tolerates the loss of one etcd member and of any daemon.
# This single-host setup is for evaluation. In production, run a member and a daemon on each of three hosts.
name: distrilock-cluster

x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.5.23
  restart: unless-stopped

x-etcd-environment: &etcd-environment
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_INITIAL_CLUSTER_STATE: new
  ETCD_INITIAL_CLUSTER_TOKEN: distrilock
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_DATA_DIR: /etcd-data
  # etcd keeps all history by default, which would fill its 2 GiB quota even if the cluster were idle.
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 1m

x-daemon: &daemon
  image: distrilock:0.1.0
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  command: [
    "serve",
    "--etcd",
    "http://etcd1:2379,http://etcd2:2379,http://etcd3:2379",
    "--address",
    "0.0.0.0:13123",
    "--http-address",
    "0.0.0.0:13124",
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
  depends_on: [etcd1, etcd2, etcd3]

services:
  etcd1:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
    volumes: ["etcd1:/etcd-data"]
  etcd2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
    volumes: ["etcd2:/etcd-data"]
  etcd3:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
    volumes: ["etcd3:/etcd-data"]

  distrilock1:
    <<: *daemon
    hostname: distrilock1
    environment: { DISTRILOCK_PEER_ADDRESS: distrilock1 }
    ports: ["127.0.0.1:13123:13123", "127.0.0.1:13124:13124"]
  distrilock2:
    <<: *daemon
    hostname: distrilock2
    environment: { DISTRILOCK_PEER_ADDRESS: distrilock2 }
    ports: ["127.0.0.1:23123:13123", "127.0.0.1:23124:13124"]
  distrilock3:
    <<: *daemon
    hostname: distrilock3
    environment: { DISTRILOCK_PEER_ADDRESS: distrilock3 }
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
  etcd1:
  etcd2:
  etcd3:
  prometheus:
