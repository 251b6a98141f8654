raftexample1: scripts/cluster check && exec cargo run -- --id 1 --cluster http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379 --port 12380 --data-dir raftkv-cluster/raftkv-1
raftexample2: scripts/cluster check && exec cargo run -- --id 2 --cluster http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379 --port 22380 --data-dir raftkv-cluster/raftkv-2
raftexample3: scripts/cluster check && exec cargo run -- --id 3 --cluster http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379 --port 32380 --data-dir raftkv-cluster/raftkv-3
