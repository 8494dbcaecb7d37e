# Prepares a new or reinstalled machine for Drover's packages. Runs in the folder that stage.sh has filled.
set -eu
install ssh.sh /usr/sbin/ssh
[ -e /dev/nvme1n1 ] || lab-disk add nvme1n1 2G
