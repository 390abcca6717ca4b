#!/usr/bin/env bash
# RabbitMQ 4.2.4, pika 1.3.1: while the node of a durable classic queue is down, a passive declaration on another node
# fails with 404, as for a missing queue. Only the reply text differs. It never mentions the node, and it depends on
# whether the node was shut down or killed.
#
# Expected before running: both replies report a timeout. RabbitMQ 3.10 names the queue's home node instead.
# Observed:
#   SIGTERM: 404 NOT_FOUND - queue 'work' in vhost '/' process is stopped by supervisor
#   SIGKILL: 404 NOT_FOUND - failed to perform operation on queue 'work' in vhost '/' due to timeout
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install RabbitMQ from conda-forge."; exit 2; }
folder=$(mktemp -d)
export HOME=$folder ERL_EPMD_PORT=45740 RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins
export RABBITMQ_MNESIA_BASE=$folder/data RABBITMQ_LOG_BASE=$folder/log
trap 'kill $(jobs -p) 2> /dev/null; wait; "$folder/env/bin/epmd" -kill > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  rabbitmq-server=4.2.4 pika=1.3.1 > /dev/null
cd "$folder"
export PATH=$folder/env/bin:$PATH

start() {
  RABBITMQ_NODENAME=finding$1@localhost RABBITMQ_NODE_PORT=4574$1 RABBITMQ_DIST_PORT=4575$1 RABBITMQ_PID_FILE=$folder/pid$1 \
    rabbitmq-server > "server$1" 2>&1 &
  for _ in $(seq 180); do (exec 3<> "/dev/tcp/127.0.0.1/4574$1") 2> /dev/null && break; sleep 1; done
}

cat > declare.py <<'END'
import sys

import pika

node, mode = sys.argv[1:]
with pika.BlockingConnection(pika.URLParameters(f"amqp://guest:guest@127.0.0.1:4574{node}")) as connection:
    try:
        connection.channel().queue_declare("work", passive=mode == "passive", durable=True)
    except pika.exceptions.ChannelClosedByBroker as error:
        print(error.reply_code, error.reply_text)
END

# With three nodes, the metadata store keeps its quorum when one is down.
for node in 1 2 3; do
  start $node
  [ $node = 1 ] || rabbitmqctl --quiet --node finding$node@localhost join_cluster finding1@localhost
done
python declare.py 3 active

for signal in TERM KILL; do
  [ $signal = TERM ] || start 3
  kill -$signal "$(cat pid3)"
  wait $! || true
  echo "SIG$signal: $(python declare.py 1 passive)" | tee -a seen
done
diff - seen <<'END'
SIGTERM: 404 NOT_FOUND - queue 'work' in vhost '/' process is stopped by supervisor
SIGKILL: 404 NOT_FOUND - failed to perform operation on queue 'work' in vhost '/' due to timeout
END
