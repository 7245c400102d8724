#!/bin/sh
# kombu 5.7.0 with RabbitMQ: a mailbox with durable queues (Celery's control_queue_durable) loses answers after a pause.
#
# Its queue for answers expires when it is not used, by default after 10 s. kombu remembers for each connection what it has
# declared, and knows that a queue which expires must not be remembered; but it checks for `x-expires` among the queue's
# arguments, and the mailbox passes `expires=`. So the next command leaves without the queue, which is declared only when the
# caller starts to read. An answer that comes before that has nowhere to go. Here the caller lets the node answer first.
#
# Seen: answered before the pause: True, after it: False
#
# Needs Debian's rabbitmq-server (seen with 3.10.8) and python3 with venv; it runs a broker of its own, on loopback.
# Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
end() {
    for server in $servers; do { kill "$server" && wait "$server"; } 2>/dev/null || true; done
    rm -rf "$folder"
}
trap end EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check kombu==5.7.0 amqp==5.4.2
epmd -address 127.0.0.1 -port 25982 &
servers=$!
env -i PATH=/usr/bin:/bin HOME="$folder" LANG=C.UTF-8 RABBITMQ_MNESIA_BASE="$folder" RABBITMQ_LOG_BASE="$folder" \
    RABBITMQ_ENABLED_PLUGINS_FILE="$folder/plugins" RABBITMQ_CONFIG_FILE="$folder/none" \
    RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=25980 RABBITMQ_DIST_PORT=25981 \
    ERL_EPMD_PORT=25982 ERL_FLAGS='-kernel inet_dist_use_interface {127,0,0,1}' \
    /usr/lib/rabbitmq/bin/rabbitmq-server >"$folder/out" 2>&1 &
servers="$! $servers"

cat >"$folder/reproduce.py" <<'PYTHON'
import sys, time
import kombu
from kombu.pidbox import Mailbox

def connected():
    connection = kombu.Connection("amqp://127.0.0.1:25980", transport_options={"confirm_publish": True})
    return connection.ensure_connection(max_retries=300, interval_start=1, interval_step=0)

mailbox = Mailbox("finding", type="fanout", queue_durable=True, queue_exclusive=False, reply_queue_expires=10)
far, caller = connected(), mailbox(connected())
mailbox(far).Node("node", channel=far.channel(), handlers={"ping": lambda state: "pong"}).listen()

def answered(ticket):
    # The two halves of Mailbox.call, with the node's turn between them.
    caller._publish("ping", {}, reply_ticket=ticket)
    far.drain_events(timeout=30)
    return bool(caller._collect(ticket, limit=1, timeout=5))

before = answered("first")
time.sleep(15)
after = answered("second")
print("kombu", kombu.__version__, "RabbitMQ", far.connection.server_properties["version"])
print(f"answered before the pause: {before}, after it: {after}")
sys.exit(0 if before and not after else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
