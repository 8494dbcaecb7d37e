# Saturates this machine's processors, the storage below its disks, and its link to the machine at $peer.
load() { systemd-run --quiet --unit "stress-$1" --property Restart=always --property StartLimitIntervalSec=0 bash -c "$2"; }
for n in $(seq "$(nproc)"); do load "cpu$n" 'while :; do :; done'; done
load disk 'while dd if=/dev/zero of=/run/lab/disks/.stress bs=16M count=16 oflag=direct,dsync conv=notrunc status=none; do :; done'
tc qdisc replace dev eth0 root tbf rate 100mbit burst 256kb latency 50ms
load sink 'python3 -c "
import socket
peer, _ = socket.create_server((str(), 9000)).accept()
while peer.recv(1 << 20): pass"'
load link "cat /dev/zero > /dev/tcp/$peer/9000"
