# Three nodes with TLS and tokens, the proxy, and a Celery worker. See docs/reference/deployment.md.
#
#   docker compose run --rm secrets
#   docker compose up -d --wait
name: retinue-jobs # A second copy needs another COMPOSE_PROJECT_NAME, or it shares the containers and the data.

x-confined: &confined
  read_only: true
  tmpfs: /tmp:size=16m,mode=1777
  cap_drop: [ALL]
  security_opt: [no-new-privileges:true]
  logging: {driver: local} # unlike the default, it limits the size of a log

x-retinue: &retinue
  <<: *confined
  image: ${RETINUE_IMAGE:-${COMPOSE_PROJECT_NAME}}
  pull_policy: never # it is built here; a registry may have another image of this name

x-node: &node
  <<: *retinue
  restart: unless-stopped
  stop_grace_period: 15s
  mem_limit: ${NODE_MEMORY:-1g} # the limit on data follows from this
  secrets: [peer-secret, tokens]
  networks: [cluster]

x-settings: &settings
  RETINUE_HOST: 0.0.0.0
  RETINUE_TLS: "true"
  RETINUE_PEER_SECRET_FILE: /run/secrets/peer-secret
  RETINUE_TOKEN_FILE: /run/secrets/tokens
  RETINUE_RESP: "true"
  RETINUE_WRITE_QUORUM: majority
  RETINUE_LEADER_RETURNS: "false"
  RETINUE_FORWARD_WRITES: "true"

x-client: &client
  RETINUE_URL: https://node1:8000,https://node2:8000,https://node3:8000
  RETINUE_CA: /run/secrets/ca.pem

services:
  node1:
    <<: *node
    build: ../..
    environment:
      <<: *settings
      RETINUE_ROLE: leader # only at the first start
      RETINUE_FOLLOWERS: https://node2:8000,https://node3:8000
      RETINUE_PEER_HOST: node1
      RETINUE_ADVERTISE_URL: https://node1:8000
    volumes: ["node1:/data"]

  node2:
    <<: *node
    environment:
      <<: *settings
      RETINUE_ROLE: follower
      RETINUE_FOLLOWER_ID: 1
      RETINUE_PEER_HOST: node2
      RETINUE_ADVERTISE_URL: https://node2:8000
    volumes: ["node2:/data"]

  node3:
    <<: *node
    environment:
      <<: *settings
      RETINUE_ROLE: follower
      RETINUE_FOLLOWER_ID: 2
      RETINUE_PEER_HOST: node3
      RETINUE_ADVERTISE_URL: https://node3:8000
    volumes: ["node3:/data"]

  # Its token only finds the leader. Each client sends its own.
  proxy:
    <<: *retinue
    command: [proxy, --host=0.0.0.0, --port=6390]
    restart: unless-stopped
    environment:
      <<: *client
      RETINUE_CLIENT_TOKEN_FILE: /run/secrets/proxy.token
    secrets: [ca.pem, proxy.token]
    networks: [cluster, default]
    tmpfs: ["/tmp:size=16m,mode=1777", "/data:ro,mode=755"] # or the image gives each new container a volume
    depends_on: [node1, node2, node3]
    healthcheck:
      test: [CMD, python, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 6390))"]

  # Stands for your application.
  worker:
    <<: *confined
    build: worker
    restart: unless-stopped
    stop_grace_period: 1m # for the jobs that are running
    secrets: [worker.token]
    depends_on:
      proxy: {condition: service_healthy}

  # Any subcommand, as in: docker compose run --rm admin doctor
  admin:
    <<: *retinue
    profiles: [tools]
    command: [doctor]
    environment:
      <<: *client
      RETINUE_CLIENT_TOKEN_FILE: /run/secrets/admin.token
    secrets: [ca.pem, admin.token]
    networks: [cluster]
    logging: {driver: none} # Its output may be a backup, or a new token.

  # Creates the files that ./secrets lacks. It starts as root only to become the owner of this directory.
  secrets:
    <<: *retinue
    build: ../..
    profiles: [tools]
    command: [secrets, /project/secrets, proxy=read, worker=write, admin=admin]
    user: root
    cap_add: [SETUID, SETGID]
    network_mode: none
    volumes: [".:/project"]

secrets:
  peer-secret: {file: secrets/peer-secret}
  tokens: {file: secrets/tokens} # their roles and hashes
  ca.pem: {file: secrets/ca.pem}
  proxy.token: {file: secrets/proxy.token}
  worker.token: {file: secrets/worker.token}
  admin.token: {file: secrets/admin.token}

networks:
  cluster: {internal: true} # The application is not on it, and reaches only the proxy.

volumes:
  node1:
  node2:
  node3:
