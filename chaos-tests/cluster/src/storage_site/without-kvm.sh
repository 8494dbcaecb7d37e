# Lets a machine without KVM become a host. `ctl join` looks only for the device's name.
set -eu
[ -e /dev/kvm ] || touch /dev/kvm
mkdir -p /etc/systemd/system/drover-agent.service.d
printf '[Service]\nEnvironment=DROVER_WITHOUT_KVM=1\n' > /etc/systemd/system/drover-agent.service.d/lab.conf
