#!/usr/bin/env bash
# Celery 5.7.0, RabbitMQ 4.2.4: with quorum queues, a producer sends a task with `countdown` to the delayed-message
# exchange, which only workers declare. If no worker has ever started on this broker, the task is lost and `apply_async`
# returns normally. The producer's next task raises the error, although it does not use that exchange. Once a worker has
# started, both tasks arrive. With `broker_transport_options={"confirm_publish": True}`, the first call raises the
# error.
#
# Observed: `before a worker: delayed sent, next NotFound, arrived 0` and `after a worker: delayed sent, next sent,
# arrived 2`.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install RabbitMQ from conda-forge."; exit 2; }
folder=$(mktemp -d)
export HOME=$folder RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_PORT=45672 RABBITMQ_DIST_PORT=45673 ERL_EPMD_PORT=45674
export RABBITMQ_MNESIA_BASE=$folder/data RABBITMQ_LOG_BASE=$folder/log RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins
trap 'kill $(jobs -p) 2> /dev/null; wait; "$folder/env/bin/epmd" -kill > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  rabbitmq-server=4.2.4 > /dev/null
PATH=$folder/env/bin:$PATH
echo '[].' > "$folder/plugins"
rabbitmq-server > "$folder/server" 2>&1 &
for _ in $(seq 60); do (exec 3<> /dev/tcp/127.0.0.1/45672) 2> /dev/null && break; sleep 1; done
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0
cd "$folder"
cat > shop.py <<'END'
import sys
import time

from celery import Celery
from kombu import Exchange, Queue

app = Celery(broker="amqp://guest:guest@127.0.0.1:45672//")
app.conf.update(task_default_queue="orders", task_default_exchange_type="topic")
app.conf.task_queues = [Queue("orders", Exchange("orders", "topic"), "orders", queue_arguments={"x-queue-type": "quorum"})]
app.conf.task_default_exchange = app.conf.task_default_routing_key = "orders"


@app.task(name="charge")
def charge(order): ...


def sent(**options):
    try:
        charge.apply_async((7,), **options)
        return "sent"
    except Exception as error:
        return type(error).__name__


if __name__ == "__main__":
    answers = sent(countdown=1), sent()
    time.sleep(4)
    with app.connection_for_read() as connection:
        queue = app.amqp.queues["orders"](connection.default_channel)
        queue.declare()
        arrived = queue.queue_declare(passive=True).message_count
        queue.purge()
    print(f"{sys.argv[1]} a worker: delayed {answers[0]}, next {answers[1]}, arrived {arrived}")
END
venv/bin/python shop.py before | tee seen
timeout 15 venv/bin/celery -A shop worker --pool solo --loglevel ERROR > worker 2>&1 || true
venv/bin/python shop.py after | tee -a seen
grep -q "before a worker: delayed sent, next NotFound, arrived 0" seen && grep -q "after a worker: delayed sent, next sent, arrived 2" seen ||
  { echo "The behavior has changed."; exit 1; }
