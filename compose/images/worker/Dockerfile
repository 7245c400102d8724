# Two images, installed offline from the wheels of a release: `worker` for worker nodes and the scheduler, and `flower`.
# The app is the last layer of `worker`, so an edit of its code reinstalls no dependency and does not restart Flower.
ARG DEBIAN=trixie
FROM debian:${DEBIAN}-slim AS base

ARG SYSTEM_PACKAGES
RUN apt-get -qq update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends \
      python3 python3-pip-whl ca-certificates ${SYSTEM_PACKAGES} \
 && rm -rf /var/lib/apt/lists/* \
 && python3 -m zipfile --extract /usr/share/python-wheels/pip-*.whl /opt/pip

# One user per trust zone, as on hosts. services.yaml selects the user for each container.
RUN install -d -m 0755 /opt/clusterkit /config \
 && for zone in worker scheduler flower; do \
      useradd --system --user-group --home-dir /opt/clusterkit/$zone --no-create-home clusterkit-$zone \
      && install -d -m 0700 -o clusterkit-$zone -g clusterkit-$zone /opt/clusterkit/$zone || exit 1; \
    done

COPY start install-wheels /usr/local/bin/
ENV CLUSTERKIT_HOME=/opt/clusterkit PYTHONUNBUFFERED=1
ENTRYPOINT ["start"]

# Flower and the metrics exporter import nothing of the app.
FROM base AS flower
COPY wheels/helpers /wheels/helpers
RUN install-wheels /wheels/helpers /opt/clusterkit/releases/helpers
USER clusterkit-flower

FROM base AS worker
COPY wheels/dependencies /wheels/dependencies
RUN install-wheels /wheels/dependencies /opt/clusterkit/releases/current
COPY celery python /usr/local/bin/
# A new volume gets the mode of its mount point, which lets other services share it whatever their user is.
ARG WRITABLE
RUN for folder in ${WRITABLE}; do install -d -m 0777 $folder || exit 1; done
COPY wheels/app /wheels/app
RUN install-wheels /wheels/app /opt/clusterkit/releases/current
USER clusterkit-worker
