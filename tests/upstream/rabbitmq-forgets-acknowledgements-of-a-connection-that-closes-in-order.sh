#!/bin/sh
# RabbitMQ 3.10.8, quorum queues: a client acknowledges 300 messages, closes its connection in order, and many are requeued.
#
# AMQP 0-9-1 is handled in the order it is sent, so a client that waits for the answer to connection.close may think that the
# broker has its acknowledgements. The channel has them; the queue does not. While 33 commands of a channel are not yet written
# to the queue's log, the channel keeps what follows in memory, and drops it when it closes. A worker that stops as usual
# (cancel the consumer, finish and acknowledge, close) loses all but 33 of those that it sends at once at its end, and the
# messages are delivered again. After a consumer of the same queue and channel was cancelled, the queue has all before it.
# Known upstream as rabbitmq-server issue 10327 (open); in the source of 4.3 the channel does the same.
#
# Needs apt-get with Debian 12 (bookworm) among its sources, dpkg, and python3 with venv; nothing is installed but in a folder of
# its own. Takes a minute or two. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
server=
end() {
    [ -z "$server" ] || { kill "$server" && wait "$server"; } || true
    "$folder"/root/usr/lib/erlang/erts-*/bin/epmd -port 25992 -kill >"$folder/epmd" || true
    rm -rf "$folder"
}
trap end EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check amqp==5.4.2 vine==5.1.0

mkdir "$folder/packages" "$folder/root" "$folder/data"
(
    cd "$folder/packages"
    erlang="asn1 base crypto eldap ftp inets mnesia os-mon parsetools public-key runtime-tools snmp ssl syntax-tools tftp tools xmerl"
    # shellcheck disable=SC2046 # a package each
    apt-get download -qq -o APT::Sandbox::User=root rabbitmq-server/bookworm $(printf 'erlang-%s/bookworm ' $erlang)
    for package in *.deb; do dpkg --extract "$package" "$folder/root"; done
)
sed -i "s|=/usr/lib/erlang|=$folder/root/usr/lib/erlang|" "$folder/root/usr/lib/erlang/bin/erl"
export HOME="$folder/data" PATH="$folder/root/usr/lib/erlang/bin:$PATH"
export RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_PORT=25990 RABBITMQ_DIST_PORT=25991 ERL_EPMD_PORT=25992
export RABBITMQ_MNESIA_BASE="$folder/data/db" RABBITMQ_LOG_BASE="$folder/data/log" RABBITMQ_NODE_IP_ADDRESS=127.0.0.1
export RABBITMQ_ENABLED_PLUGINS_FILE="$folder/data/plugins" RABBITMQ_CONF_ENV_FILE=/dev/null
export ERL_EPMD_ADDRESS=127.0.0.1
echo '[].' >"$folder/data/plugins"
"$folder"/root/usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin/rabbitmq-server >"$folder/data/out" 2>&1 &
server=$!

cat >"$folder/reproduce.py" <<'PYTHON'
import sys, time
import amqp

MESSAGES, QUEUE = 300, "tasks"

def connect():
    connection = amqp.Connection("127.0.0.1:25990", "guest", "guest")
    connection.connect()
    return connection

for _ in range(240):
    try:
        control = connect()
        break
    except OSError:
        time.sleep(0.5)
print("RabbitMQ", control.server_properties["version"], "py-amqp", amqp.__version__)
channel = control.channel()
channel.queue_declare(QUEUE, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})

def ready():
    return channel.queue_declare(QUEUE, passive=True).message_count

def requeued(*, cancel_again):
    """Consume and acknowledge all messages; return how many are in the queue after the client disconnects."""
    channel.queue_purge(QUEUE)
    for _ in range(MESSAGES):
        channel.basic_publish(amqp.Message("a task"), routing_key=QUEUE)
    while ready() < MESSAGES:
        time.sleep(0.1)
    client, got = connect(), []
    consuming = client.channel()
    tag = consuming.basic_consume(QUEUE, callback=got.append)
    while len(got) < MESSAGES:
        client.drain_events(timeout=60)
    consuming.basic_cancel(tag)
    for message in got:
        consuming.basic_ack(message.delivery_tag)
    if cancel_again:
        consuming.basic_cancel(consuming.basic_consume(QUEUE))
    client.close()  # returns when the broker has answered
    time.sleep(2)
    return ready()

plain = [requeued(cancel_again=False) for _ in range(8)]
again = [requeued(cancel_again=True) for _ in range(8)]
print(f"of {MESSAGES} acknowledged messages, these were requeued: {plain}; with another consumer cancelled after them: {again}")
sys.exit(0 if any(plain) and not any(again) else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
