#!/bin/sh
# RabbitMQ 4.3.6 with py-amqp 5.4.2: after one late acknowledgement, a message that no program has seen becomes a dead letter.
#
# A consumer holds a message for longer than the consumer timeout. The broker requeues it and sends basic.cancel, so py-amqp
# forgets the consumer. When the program acknowledges at last, the broker takes that as a sign of life and delivers to the same
# consumer again. py-amqp rejects, with requeue, what comes for a consumer that it does not know. Each of these counts as a
# delivery, so the queue's messages reach their delivery limit one after the other. Without a dead-letter exchange they are gone.
#
# Seen: the program got ['late'], then basic.cancel; dead letters: [('late', 'delivery_limit'), ('innocent', 'delivery_limit')]
#
# Needs root, debootstrap, unshare, and python3 with venv; nothing is installed but in a folder of its own. Takes some minutes.
# Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d /var/tmp/finding.XXXXXX)
server=
end() {
    [ -z "$server" ] || { kill -KILL "$server" && wait "$server"; } 2>/dev/null || true
    rm -rf --one-file-system "$folder"
}
trap end EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check amqp==5.4.2 vine==5.1.0
debootstrap --variant=minbase --include=rabbitmq-server forky "$folder/root" "" sid >"$folder/log"
echo "127.0.0.1 localhost $(hostname)" >"$folder/root/etc/hosts"
unshare --pid --kill-child --mount-proc="$folder/root/proc" chroot "$folder/root" env -i PATH=/usr/bin HOME=/root LANG=C.UTF-8 \
    RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=25970 RABBITMQ_DIST_PORT=25971 \
    ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT=25972 ERL_FLAGS='-kernel inet_dist_use_interface {127,0,0,1}' \
    /usr/lib/rabbitmq/bin/rabbitmq-server >"$folder/out" 2>&1 &
server=$!

cat >"$folder/reproduce.py" <<'PYTHON'
import contextlib, sys, time
import amqp

for _ in range(300):
    try:
        connection = amqp.Connection("127.0.0.1:25970", "guest", "guest", confirm_publish=True)
        connection.connect()
        break
    except OSError:
        time.sleep(1)
version = connection.server_properties["version"]
print("RabbitMQ", version, "py-amqp", amqp.__version__)
channel, quorum = connection.channel(), {"x-queue-type": "quorum"}
limits = {"x-consumer-timeout": 2000, "x-delivery-limit": 5, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
channel.queue_declare("dead", durable=True, auto_delete=False, arguments=quorum)
channel.queue_declare("tasks", durable=True, auto_delete=False, arguments=quorum | limits)
for body in ("late", "innocent"):
    channel.basic_publish(amqp.Message(body), routing_key="tasks")

def read_until(done):
    end = time.monotonic() + 60
    while not done() and time.monotonic() < end:
        with contextlib.suppress(TimeoutError):
            connection.drain_events(timeout=0.5)

got, cancelled, dead = [], [], []
connection.channel().basic_consume("dead", no_ack=True, callback=dead.append)
channel.basic_qos(0, 1, False)
channel.basic_consume("tasks", callback=got.append, on_cancel=cancelled.append)
read_until(lambda: cancelled)
channel.basic_ack(got[0].delivery_tag)
read_until(lambda: len(dead) == 2)
seen = [message.body for message in got]
dead_letters = [(message.body, message.headers["x-first-death-reason"]) for message in dead]
print(f"the program got {seen}, then {'basic.cancel' if cancelled else 'nothing'}; dead letters: {dead_letters}")
as_described = seen == ["late"] and ("innocent", "delivery_limit") in dead_letters
sys.exit(0 if version == "4.3.6" and as_described else "the version or the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
