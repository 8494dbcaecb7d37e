# Restarts this machine's OSD with the connection modes in $mode, which later runs of `rbd` here use too.
sed -i '/^# The benchmark/,$d' /etc/ceph/ceph.conf
printf '# The benchmark\n[osd]\nms_cluster_mode = %s\nms_service_mode = %s\n[client]\nms_client_mode = %s\n' \
  "$mode" "$mode" "$mode" >> /etc/ceph/ceph.conf
systemctl restart 'ceph-osd@*'
