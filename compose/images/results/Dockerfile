# Debian's Valkey. The role `valkey` supplies the configuration when the container starts. Its
# start script needs Python.
ARG DEBIAN=trixie
FROM debian:${DEBIAN}-slim AS results

# The package would start a server of its own; 101 forbids it (invoke-rc.d(8)).
RUN printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod 0755 /usr/sbin/policy-rc.d \
 && apt-get -qq update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends python3 valkey-server \
 && rm -rf /var/lib/apt/lists/*

RUN useradd --system --user-group --home-dir /opt/clusterkit/valkey --no-create-home clusterkit-results \
 && install -d -m 0755 /opt/clusterkit /config \
 && install -d -m 0700 -o clusterkit-results -g clusterkit-results /opt/clusterkit/valkey

COPY start /usr/local/bin/
ENV CLUSTERKIT_HOME=/opt/clusterkit
USER clusterkit-results
VOLUME /opt/clusterkit/valkey
ENTRYPOINT ["start"]
