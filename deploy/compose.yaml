# Three nodes on one machine, with the gateway, the console and scheduled backups:
#   docker compose -f deploy/compose.yaml up --build
#   docker compose -f deploy/compose.yaml exec n1 statehousectl cluster init    # the first time
# Or, for development, one container with a database, the gateway and the console:
#   docker compose -f deploy/compose.yaml up --build one-node
# `certs` creates certificates in a volume, and renews them on every `up`. To add an agent,
# give its service that volume and STATEHOUSE_CREDENTIALS as below. Clients on the host use the
# published ports. For that, and to restore a backup, see docs/operations/containers.md.
x-image: &image
  build: {context: .., dockerfile: deploy/Dockerfile}
  # Docker's default driver keeps every line for ever. This one keeps 100 MB for each container.
  logging: {driver: local}
x-node: &node
  <<: *image
  # A node exits with 0 when its host shuts down, so on-failure would leave it stopped.
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on: {certs: {condition: service_completed_successfully}}
x-cluster: &cluster
  STATEHOUSE_PEERS: n1=n1:51051,n2=n2:51051,n3=n3:51051
  STATEHOUSE_CREDENTIALS: /etc/statehouse/certs/admin.toml
  STATEHOUSE_CLIENT_AUTH: both
# The gateway and the console have only the CA: each request acts with its own token.
x-web: &web
  <<: *node
  environment:
    STATEHOUSE_URL: n1:50051,n2:50051,n3:50051
    STATEHOUSE_CA: /etc/statehouse/ca.crt
    STATEHOUSE_CREDENTIALS: ""
  volumes: ["ca:/etc/statehouse:ro"]
x-probe: &probe >-
  import sys, urllib.request as r; r.build_opener(r.ProxyHandler({})).open(sys.argv[1])
x-job: &job
  <<: *node
  init: true
  healthcheck: {disable: true}
  environment: {STATEHOUSE_CREDENTIALS: /etc/statehouse/certs/admin.toml}
  volumes: ["backups:/var/lib/statehouse", "certs:/etc/statehouse:ro"]

services:
  certs:
    <<: *image
    command:
      - sh
      - -ec
      - |
        cd /etc/statehouse
        if test -d certs; then statehousectl cert renew
        else statehousectl cert init n1=n1,localhost n2=n2,localhost n3=n3,localhost; fi
        cp certs/ca.crt /var/lib/statehouse/
    volumes: ["certs:/etc/statehouse", "ca:/var/lib/statehouse"]
  n1:
    <<: *node
    environment:
      <<: *cluster
      STATEHOUSE_NAME: n1
      STATEHOUSE_ADVERTISE: n1:50051
      STATEHOUSE_CERTS_DIR: /etc/statehouse/certs/n1
    ports: ["127.0.0.1:50051:50051"]
    volumes: ["n1:/var/lib/statehouse", "certs:/etc/statehouse:ro"]
  n2:
    <<: *node
    environment:
      <<: *cluster
      STATEHOUSE_NAME: n2
      STATEHOUSE_ADVERTISE: n2:50051
      STATEHOUSE_CERTS_DIR: /etc/statehouse/certs/n2
    ports: ["127.0.0.1:50052:50051"]
    volumes: ["n2:/var/lib/statehouse", "certs:/etc/statehouse:ro"]
  n3:
    <<: *node
    environment:
      <<: *cluster
      STATEHOUSE_NAME: n3
      STATEHOUSE_ADVERTISE: n3:50051
      STATEHOUSE_CERTS_DIR: /etc/statehouse/certs/n3
    ports: ["127.0.0.1:50053:50051"]
    volumes: ["n3:/var/lib/statehouse", "certs:/etc/statehouse:ro"]
  # These two speak plain HTTP, so publish them only on loopback.
  gateway:
    <<: *web
    command: >-
      statehousectl serve --listen 0.0.0.0:8600 --public-url http://localhost:8600
      --metrics-listen 0.0.0.0:9465 --access-log
    ports: ["127.0.0.1:8600:8600"]
    healthcheck:
      test: [CMD, python, -c, *probe, "http://127.0.0.1:8600/v1/health"]
  console:
    <<: *web
    command: >-
      statehousectl console --listen 0.0.0.0:8601 --public-url http://localhost:8601
      --metrics-listen 0.0.0.0:9465 --access-log
    ports: ["127.0.0.1:8601:8601"]
    healthcheck:
      test: [CMD, python, -c, *probe, "http://127.0.0.1:8601/v1/health"]
  backup:
    <<: *job
    command: [sh, -c, "while :; do statehouse-backup . 14 && sleep 15m || sleep 1m; done"]
  erasures:
    <<: *job
    command: statehousectl erasures --follow erasures
  # Deletes idle threads. It runs only with `--profile expire`; choose --idle first.
  expire:
    <<: *job
    profiles: [expire]
    command: [sh, -c, "while :; do statehousectl expire --yes --scheduled --idle 90d; sleep 1d; done"]

  # Name it, as above, so that the cluster does not start too. Without the variable, its log has
  # new tokens after each start.
  one-node:
    <<: *image
    profiles: [one-node]
    restart: unless-stopped
    command: >-
      statehousectl serve --console --mcp --listen 0.0.0.0:8600 --public-url http://localhost:8600
    environment:
      STATEHOUSE_URL: /var/lib/statehouse/data
      STATEHOUSE_CREDENTIALS: ""
      STATEHOUSE_SERVE_TOKEN: ${STATEHOUSE_SERVE_TOKEN:-}
    ports: ["127.0.0.1:8600:8600"]
    volumes: ["one-node:/var/lib/statehouse"]
    healthcheck:
      test: [CMD, python, -c, *probe, "http://127.0.0.1:8600/v1/health"]

volumes: {n1: , n2: , n3: , certs: , ca: , backups: , one-node: }
