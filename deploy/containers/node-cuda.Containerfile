# Prefill and decode nodes for NVIDIA GPUs. The build context is dist/millrace, from `make dist`.
# This image has never run on a GPU.
# BASE needs a glibc and libstdc++ at least as new as the build machine's.
ARG BASE=docker.io/library/debian:13-slim
ARG PYTHON=docker.io/library/python:3.11-slim
# A stage or image that holds PyTorch 2.16 and its NVIDIA wheels in /wheels. Several GPUs also need torch/lib/libmillrace_nccl.so there.
# vLLM's kernels, with their licences, are in /wheels/vllm-kernels-0.32.0.
ARG TORCH=wheels
# An image with CA certificates, which the slim base lacks. Nodes need them to download models.
ARG ROOTS=gcr.io/distroless/cc-debian13
# The stage or image that the node runs on. That of this file adds the libraries through which NCCL uses InfiniBand and RoCE to BASE.
ARG SYSTEM=verbs

FROM ${PYTHON} AS wheels
RUN apt-get update && apt-get install -y --no-install-recommends g++
COPY setup /setup
RUN python3 /setup/fetch.py cuda --cache /cache && mv /cache/libtorch-2.16.0-cuda /wheels && mv /cache/vllm-kernels-* /wheels && \
    test -f /wheels/torch/lib/libmillrace_nccl.so && rm -r /wheels/torch/include /wheels/nvidia/*/include

FROM ${TORCH} AS torch

FROM ${ROOTS} AS roots

FROM ${BASE} AS verbs
RUN apt-get update && apt-get install -y --no-install-recommends libibverbs1 ibverbs-providers && rm -r /var/lib/apt/lists

FROM ${SYSTEM}
LABEL org.opencontainers.image.title="Millrace CUDA node"
# NVIDIA's own terms cover its libraries. All texts are in /opt/millrace/licenses.
LABEL org.opencontainers.image.licenses="Apache-2.0 AND BSD-3-Clause AND MIT AND LicenseRef-NVIDIA"
# LibTorch finds the CUDA libraries relative to itself, so the wheels' layout stays.
COPY --from=torch /wheels /opt/wheels
COPY --from=roots /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY licenses /opt/millrace/licenses
COPY share /opt/millrace/share
COPY bin/millctl bin/prefill-node bin/decode-node /opt/millrace/bin/
ENV PATH=/opt/millrace/bin:${PATH} \
    LD_LIBRARY_PATH=/opt/wheels/torch/lib:/usr/local/nvidia/lib64 \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility \
    MILLRACE_DEVICE=cuda:0
USER 65532:65532
CMD ["decode-node", "--help"]
