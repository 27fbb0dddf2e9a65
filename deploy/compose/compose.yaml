# vLLM with a KV cache on this machine's drives. See docs/guide/service.md#use-docker.
services:
  akv:
    image: ${AKV_IMAGE:-localhost/akv:0.1.0}
    # Start as root, because Docker creates root-owned volumes. Only the process that opens the drive stays
    # root.
    user: "0:0"
    command: [akv, serve, --user=akv, "--metrics=0.0.0.0:9557", /drive]
    environment:
      AKV_DIR: /var/lib/akv
      AKV_CONFIG_CLIENT_SOCKET_MODE: "0666"  # every container that mounts the socket may connect
    volumes:
      - ${AKV_DRIVE:?set AKV_DRIVE to a new directory on a fast drive}:/drive
      - state:/var/lib/akv
      - socket:/var/lib/akv/engines
    ports:
      - 127.0.0.1:9557:9557
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, SETGID, SETUID]
    security_opt:
      - no-new-privileges
    read_only: true
    restart: unless-stopped
    stop_grace_period: 10m  # Freeing a memory tier of terabytes takes minutes.

  # The engine has no depends_on, because it serves without akv and connects once akv runs.
  vllm:
    image: localhost/akv-engine
    build:
      context: .
      dockerfile: engine.Containerfile
      args:
        AKV_IMAGE: ${AKV_IMAGE:-localhost/akv:0.1.0}
        ENGINE_IMAGE: ${ENGINE_IMAGE:-docker.io/vllm/vllm-openai:v0.36.0}
    command: [vllm, serve, "${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}"]
    environment:
      HF_HOME: /huggingface
      HF_TOKEN:
    volumes:
      - socket:/run/akv:ro
      - models:/huggingface
    ports:
      - 127.0.0.1:8000:8000
    shm_size: 16g
    restart: unless-stopped
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: all, capabilities: [gpu]}

volumes:
  models:
  socket:
  state:
