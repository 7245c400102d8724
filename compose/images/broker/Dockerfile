# Debian's RabbitMQ. The role `rabbitmq` supplies the configuration when the container starts.
ARG DEBIAN=trixie
FROM debian:${DEBIAN}-slim AS broker

# The package would start its own node; 101 forbids it (invoke-rc.d(8)).
RUN printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod 0755 /usr/sbin/policy-rc.d \
 && apt-get -qq update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends rabbitmq-server \
 && rm -rf /var/lib/apt/lists/*

RUN useradd --system --user-group --home-dir /opt/clusterkit/rabbitmq --no-create-home clusterkit-broker \
 && install -d -m 0755 /opt/clusterkit /config \
 && install -d -m 0700 -o clusterkit-broker -g clusterkit-broker /opt/clusterkit/rabbitmq

COPY start /usr/local/bin/
# Not the commands in /usr/sbin: those insist on the user root or rabbitmq.
ENV PATH=/usr/lib/rabbitmq/bin:/usr/local/bin:/usr/bin:/bin CLUSTERKIT_HOME=/opt/clusterkit
USER clusterkit-broker
VOLUME /opt/clusterkit/rabbitmq
ENTRYPOINT ["start"]
