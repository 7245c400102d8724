# Debian's packages instead of the image `postgres`, because the tests must run without a registry.
FROM debian:trixie-slim
# Only unpacked: installing PostgreSQL would add LLVM and Perl, which it can do without.
RUN apt-get -qq update \
 && apt-get install --yes -qq --no-install-recommends libpq5 libicu76 libxml2 libreadline8t64 tzdata \
 && apt-get -qq download postgresql-17 postgresql-client-17 \
 && for package in *.deb; do dpkg --extract $package /; done \
 && install -d -o nobody /data /run/postgresql
USER nobody
ENV PATH=/usr/lib/postgresql/17/bin:$PATH PGDATA=/data PGUSER=postgres
RUN initdb --username postgres --no-sync \
 && echo "host all all samenet trust" >>/data/pg_hba.conf \
 && echo "CREATE TABLE notes (text text)" | postgres --single postgres
CMD ["postgres", "-h", "*"]
