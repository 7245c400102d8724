#!/bin/sh
# Valkey 9.1.0: valkey-check-aof reports a format error for an intact append-only directory, which the server loads.
# It reads the snapshot at the directory's base as a file of commands. The server's own advice for a damaged file, to
# run it with --fix on the manifest, therefore repairs nothing. Given the file of commands alone, the program works.
#
# Seen: "AOF appendonly.aof.1.base.rdb format error" for the manifest; "is valid" for appendonly.aof.1.incr.aof.
#
# Needs micromamba; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge valkey-server=9.1.0

# Starts the server, sends it one command, and shuts it down.
send() {
    server/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save "" --appendonly yes >log &
    server=$!
    for _ in $(seq 60); do grep -qi 'ready to accept' log && break || sleep 1; done
    server/bin/valkey-cli -s socket "$@"
    kill "$server" && wait "$server"
    server=
}

send set key value
server/bin/valkey-check-aof appendonlydir/appendonly.aof.manifest | tee manifest.log
server/bin/valkey-check-aof appendonlydir/appendonly.aof.1.incr.aof | tee commands.log
send get key | grep -x value
grep -q 'appendonly.aof.1.base.rdb format error' manifest.log
grep -q 'is valid' commands.log
