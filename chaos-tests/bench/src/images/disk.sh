# Makes the disk of the guests whose memory becomes an image: disk.sh FOLDER WORKLOAD leaves FOLDER/disk.raw.
# WORKLOAD is the text of the script that runs after each boot.
set -eu
cd "$1"
PATH=/usr/sbin:/sbin:/usr/bin:/bin

mmdebstrap --quiet --mode=root --variant=important --aptopt='Apt::Install-Recommends "false"' \
  --include=systemd-sysv,udev,dbus,openssh-server,postgresql,python3,git,g++ bookworm root

printf '%s\n' "$2" > root/usr/local/bin/workload
cat > root/etc/systemd/system/workload.service <<'END'
[Unit]
After=multi-user.target
[Service]
ExecStart=/bin/sh /usr/local/bin/workload
StandardOutput=tty
TTYPath=/dev/ttyS0
[Install]
WantedBy=multi-user.target
END
systemctl --root=root enable workload.service
systemctl --root=root disable postgresql.service
systemctl --root=root mask serial-getty@ttyS0.service
echo "/dev/vda / ext4 rw 0 0" > root/etc/fstab

truncate -s 3G disk.raw
mke2fs -q -t ext4 -d root disk.raw
rm -r root
