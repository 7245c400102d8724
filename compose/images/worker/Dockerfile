# The app, the clusterkit runtime and Celery, installed offline from the release's wheels.
# Used by worker nodes, the scheduler and Flower. `clusterkit compose up` prepares the build context.
ARG DEBIAN=trixie
FROM debian:${DEBIAN}-slim AS release

RUN apt-get -qq update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends python3 python3-venv ca-certificates \
 && rm -rf /var/lib/apt/lists/*

ARG RELEASE
WORKDIR /opt/clusterkit/releases/${RELEASE}
ADD release.tar /wheels/
# A release has an interpreter if Debian's does not fit the app. Flower and the exporter have their own environment.
# Byte-compile now, because the file system is read-only at run time.
RUN python=python3 \
 && if [ -d /wheels/python ]; then \
      mkdir python && tar -xzf /wheels/python/*.tar.gz -C python && python3 -I python/relocate.py \
      && python=python/bin/python3; \
    fi \
 && environment() { \
      $1 -m venv --without-pip $2 \
      && $2/bin/python "$(echo /usr/share/python-wheels/pip-*.whl)/pip" install --quiet --no-compile --no-deps --no-index \
           --no-cache-dir --disable-pip-version-check --root-user-action ignore --ignore-requires-python $3/*.whl \
      && { $2/bin/python -m compileall -qq -j 0 -x 'site-packages/.+/tests?/' $2/lib || true; }; \
    } \
 && environment $python venv /wheels \
 && environment python3 helpers/venv /wheels/helpers

FROM debian:${DEBIAN}-slim

ARG SYSTEM_PACKAGES
RUN apt-get -qq update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends \
      python3 ca-certificates ${SYSTEM_PACKAGES} \
 && rm -rf /var/lib/apt/lists/*

# One user per trust zone, as on hosts. compose.yaml selects the user for each container.
RUN install -d -m 0755 /opt/clusterkit /config \
 && for zone in worker scheduler flower; do \
      useradd --system --user-group --home-dir /opt/clusterkit/$zone --no-create-home clusterkit-$zone \
      && install -d -m 0700 -o clusterkit-$zone -g clusterkit-$zone /opt/clusterkit/$zone || exit 1; \
    done

COPY start /usr/local/bin/
COPY --from=release /opt/clusterkit/releases /opt/clusterkit/releases
ENV CLUSTERKIT_HOME=/opt/clusterkit PYTHONUNBUFFERED=1
USER clusterkit-worker
ENTRYPOINT ["start"]
