# vLLM for CPU without akv's client, as a user other than root. The context is the site-packages of
# tools/setup-engines.
FROM localhost/akv-libraries:test
RUN apt-get update && apt-get install --yes --no-install-recommends libnuma1 \
    && useradd --uid 2000 --create-home vllm \
    && printf '#!/usr/bin/python3\nfrom vllm.entrypoints.cli.main import main\nif __name__ == "__main__":\n    main()\n' \
      >/usr/local/bin/vllm && chmod 755 /usr/local/bin/vllm
COPY . /usr/local/lib/python3.11/dist-packages
RUN rm -r /usr/local/lib/python3.11/dist-packages/akv_client*
ENV GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1 TORCHDYNAMO_DISABLE=1 VLLM_CPU_OMP_THREADS_BIND=nobind \
    VLLM_ENABLE_V1_MULTIPROCESSING=0 VLLM_HOST_IP=127.0.0.1 VLLM_NO_USAGE_STATS=1
USER 2000
ENTRYPOINT ["vllm", "serve"]
