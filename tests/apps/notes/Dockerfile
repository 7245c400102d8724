FROM debian:trixie-slim
RUN apt-get -qq update && apt-get install --yes -qq --no-install-recommends python3-celery python3-pg8000
WORKDIR /app
COPY . .
# 1F40 is the port 8000.
HEALTHCHECK --interval=5s --start-period=180s CMD grep -q :1F40 /proc/net/tcp
CMD ["python3", "web.py"]
