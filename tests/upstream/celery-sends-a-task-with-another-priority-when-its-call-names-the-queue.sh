#!/bin/sh
# Celery 5.7.0 with RabbitMQ 4.3.6: a task overtakes all others of its queue when its call names that queue.
#
# No call names a priority. `apply_async(queue=...)` sends a message without one; `delay` and `send_task` send priority 0.
# Quorum queues of earlier versions treat both alike. From 4.3 they have strict priorities, and a message without one counts
# as 4. So tasks that were sent the usual way get their turn only when none of the others waits.
#
# Seen: sent by send_task, delay, queue=; delivered [('queue=', None), ('send_task', 0), ('delay', 0)]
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
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 amqp==5.4.2
debootstrap --variant=minbase --include=rabbitmq-server forky "$folder/root" "" sid >"$folder/log"
echo "127.0.0.1 localhost $(hostname)" >"$folder/root/etc/hosts"
unshare --pid --kill-child --mount-proc="$folder/root/proc" chroot "$folder/root" env -i PATH=/usr/bin HOME=/root LANG=C.UTF-8 \
    RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=25980 RABBITMQ_DIST_PORT=25981 \
    ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT=25982 ERL_FLAGS='-kernel inet_dist_use_interface {127,0,0,1}' \
    /usr/lib/rabbitmq/bin/rabbitmq-server >"$folder/out" 2>&1 &
server=$!

cat >"$folder/reproduce.py" <<'PYTHON'
import sys
import celery, kombu

queue = kombu.Queue("tasks", kombu.Exchange("tasks", "topic"), "tasks", queue_arguments={"x-queue-type": "quorum"})
app = celery.Celery("finding", broker="amqp://127.0.0.1:25980")
app.conf.update(task_queues=[queue], task_default_queue="tasks", broker_transport_options={"confirm_publish": True})

@app.task(name="echo")
def echo(value):
    return value

connection = app.connection_for_read().ensure_connection(interval_start=1, interval_step=0, max_retries=300)
version = connection.connection.server_properties["version"]
print("RabbitMQ", version, "Celery", celery.__version__)
app.send_task("echo", ["send_task"], queue="tasks")
echo.delay("delay")
echo.apply_async(["queue="], queue="tasks")
messages = [queue(connection.default_channel).get(no_ack=True, accept=["application/json"]) for _ in range(3)]
delivered = [(message.payload[0][0], message.properties.get("priority")) for message in messages]
print(f"sent by send_task, delay, queue=; delivered {delivered}")
as_described = delivered == [("queue=", None), ("send_task", 0), ("delay", 0)]
sys.exit(0 if version == "4.3.6" and as_described else "the version or the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
