# Prepares a new or reinstalled machine for Drover's packages. Runs in the folder that stage.sh has filled.
# usage: prepare.sh with-kvm|without-kvm
set -eu
install ssh.sh /usr/sbin/ssh
[ -e /dev/nvme1n1 ] || lab-disk add nvme1n1 2G
if [ "$1" = without-kvm ]; then
  # `ctl join` looks only for the name.
  [ -e /dev/kvm ] || touch /dev/kvm
  mkdir -p /etc/systemd/system/drover-agent.service.d
  printf '[Service]\nEnvironment=DROVER_WITHOUT_KVM=1\n' > /etc/systemd/system/drover-agent.service.d/lab.conf
fi
