# An engine's image with akv's client folder. An upgrade of the akv service thus changes no file of a running engine.
ARG AKV_IMAGE
ARG ENGINE_IMAGE

FROM ${AKV_IMAGE} AS client
USER 0
# A new volume inherits the mode of /huggingface, so that an engine of any user can download its model.
RUN python -m akv_client --write-folder /files/opt/akv/python && mkdir --mode 1777 /files/huggingface

FROM ${ENGINE_IMAGE}
COPY --from=client /files /
ENTRYPOINT ["/opt/akv/python/akv-run"]
