# An engine's image with its own copy of akv's client, so that upgrading the akv service changes no file of a
# running engine.
ARG AKV_IMAGE
ARG ENGINE_IMAGE

FROM ${AKV_IMAGE} AS client
USER 0
# A new volume inherits the mode of /huggingface. Mode 1777 lets the engine download its model as any user.
RUN python -m akv_client --write-folder /files/opt/akv/python && mkdir --mode 1777 /files/huggingface

FROM ${ENGINE_IMAGE}
COPY --from=client /files /
ENTRYPOINT ["/opt/akv/python/akv-run"]
