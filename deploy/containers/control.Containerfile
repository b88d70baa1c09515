# The coordinator, the failover proxy and millctl. The build context is dist/millrace, from `make dist`.
# BASE needs CA certificates, libgcc, and a glibc at least as new as the build machine's.
ARG BASE=gcr.io/distroless/cc-debian13
FROM ${BASE}
LABEL org.opencontainers.image.title="Millrace control plane" org.opencontainers.image.licenses="Apache-2.0"
COPY licenses/millrace /opt/millrace/licenses/millrace
COPY share/doc /opt/millrace/share/doc
# For function names in backtraces and profiles, also copy bin/.debug, which takes 18 MB.
COPY bin/coordinator bin/millproxy bin/millctl /opt/millrace/bin/
ENV PATH=/opt/millrace/bin:${PATH}
USER 65532:65532
CMD ["coordinator", "--help"]
